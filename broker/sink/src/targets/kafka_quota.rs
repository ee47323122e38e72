//! Notices when Kafka throttles a request. rskafka would send it again without end, although the broker has stored it. Those repeats
//! alone can use up a quota. The library reports this only in a log event, so this module listens for that.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::LazyLock;
use std::task::Poll;

use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Metadata, Subscriber, dispatcher};

static LISTENER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Listener));

thread_local! {
    /// Set only within one poll.
    static IS_THROTTLED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a request of the library. Returns `None` in place of its repeat; the broker's answer is then unknown.
pub(super) async fn unless_throttled<T>(request: impl Future<Output = T>) -> Option<T> {
    let mut request = pin!(request);
    poll_fn(|cx| {
        let polled = dispatcher::with_default(&LISTENER, || request.as_mut().poll(cx));
        if IS_THROTTLED.take() {
            Poll::Ready(None)
        } else {
            polled.map(Some)
        }
    })
    .await
}

struct Listener;

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("rskafka") && metadata.fields().field("throttle").is_some()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, _: &Event<'_>) {
        IS_THROTTLED.set(true);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
