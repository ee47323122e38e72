//! The routes for messages, device topics and sinks.

use flotte_api::activity::{LiveFrame, LiveQuery};
use flotte_api::page::{Page, PageQuery};
use flotte_api::publish::{Publish, Published};
use flotte_api::requests::{DeviceAnswer, DeviceRequest};
use flotte_api::retained::{
    DeviceTopic, NewDeviceTopic, RetainedAnswer, RetainedLevel, RetainedLevelsQuery, RetainedQuery,
    TopicQuery,
};
use flotte_api::sinks::{
    DeadLetter, Rendered, Resending, SampleMessage, Sink, SinkSettings, SinkTest, SkipQuery,
    Skipping,
};
use flotte_api::sparkplug::{SparkplugEntity, SparkplugQuery};
use flotte_api::topic_counts::TopicCount;

use crate::endpoints::activity::live;
use crate::endpoints::messages::{
    device_topics, publish, requests, retained_levels, topic_counts, topics,
};
use crate::endpoints::{sinks, sparkplug};
use crate::server::route::{Access, Audit, Cost, Route, Subject, buffered};

pub(super) fn messages() -> Subject {
    let routes = vec![
        Route {
            request: "POST /publish",
            id: "publish",
            summary: "Publish a message",
            handler: publish::endpoint(),
            access: Access::Publisher,
            schema: |it| {
                it.body::<Publish>()
                    .ok::<Published>()
                    .errors(&[408, 503, 504, 507])
            },
        },
        Route {
            request: "POST /requests",
            id: "askDevice",
            summary: "Send a command to a device, and wait for its answer",
            handler: requests::endpoint(),
            access: Access::Publisher,
            schema: |it| {
                it.body::<DeviceRequest>()
                    .ok::<DeviceAnswer>()
                    .errors(&[404, 408, 409, 429, 502, 503, 504, 507])
            },
        },
        Route {
            request: "GET /topic-counts",
            id: "listTopicCounts",
            summary: "The messages and bytes of the filters in `metrics.topics`",
            handler: buffered(topic_counts::list),
            access: Access::Viewer,
            schema: |it| it.ok::<Page<TopicCount>>(),
        },
        Route {
            request: "GET /retained",
            id: "getRetained",
            summary: "List or read retained messages",
            handler: buffered(topics::retained),
            access: Access::Viewer,
            schema: |it| {
                it.query::<RetainedQuery>()
                    .ok::<RetainedAnswer>()
                    .errors(&[404, 503])
            },
        },
        Route {
            request: "DELETE /retained",
            id: "deleteRetained",
            summary: "Delete a retained message",
            handler: buffered(topics::delete),
            access: Access::Operator(
                Audit::Target,
                Cost::Has {
                    what: "The message is deleted",
                    command: "retained delete",
                },
            ),
            schema: |it| it.query::<TopicQuery>().done().errors(&[404, 503, 504]),
        },
        Route {
            request: "GET /retained/levels",
            id: "listLevels",
            summary: "Browse them by level",
            handler: buffered(retained_levels::levels),
            access: Access::Viewer,
            schema: |it| {
                it.query::<RetainedLevelsQuery>()
                    .ok::<Page<RetainedLevel>>()
                    .errors(&[503])
            },
        },
        Route {
            request: "GET /sparkplug",
            id: "listSparkplug",
            summary: "Edge nodes and devices",
            handler: buffered(sparkplug::list),
            access: Access::Viewer,
            schema: |it| it.query::<SparkplugQuery>().ok::<Page<SparkplugEntity>>(),
        },
        Route {
            request: "GET /live",
            id: "watch",
            summary: "A sample of a filter's messages",
            handler: live::endpoint(),
            access: Access::Viewer,
            schema: |it| {
                it.query::<LiveQuery>()
                    .frames::<LiveFrame>()
                    .errors(&[426, 429])
            },
        },
    ];
    Subject {
        name: "messages",
        about: "Publishing, requests to devices, retained messages, Sparkplug and the live view.",
        routes,
    }
}

pub(super) fn device_topics() -> Subject {
    let routes = vec![
        Route {
            request: "GET /device-topics",
            id: "listDeviceTopics",
            summary: "The patterns",
            handler: buffered(device_topics::list),
            access: Access::Viewer,
            schema: |it| it.ok::<Page<DeviceTopic>>(),
        },
        Route {
            request: "POST /device-topics",
            id: "addDeviceTopic",
            summary: "Add a pattern",
            handler: buffered(device_topics::add),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "A pattern cannot be changed or removed",
                    command: "device-topics add",
                },
            ),
            schema: |it| {
                it.body::<NewDeviceTopic>()
                    .answer::<DeviceTopic>(200, "The cluster had the pattern")
                    .answer::<DeviceTopic>(201, "All nodes use the pattern")
                    .answer::<DeviceTopic>(202, "Its retained messages are moving")
                    .errors(&[409, 503, 504])
            },
        },
        Route {
            request: "GET /device-topics/suggestions",
            id: "suggestDeviceTopics",
            summary: "Patterns that many topics fit",
            handler: buffered(device_topics::suggest),
            access: Access::Viewer,
            schema: |it| it.ok::<Page<NewDeviceTopic>>(),
        },
    ];
    Subject {
        name: "device topics",
        about: "Topics that live in the session group of their device.",
        routes,
    }
}

pub(super) fn sinks() -> Subject {
    let routes = vec![
        Route {
            request: "GET /sinks",
            id: "listSinks",
            summary: "The sinks, by name",
            handler: buffered(sinks::list),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Sink>>(),
        },
        Route {
            request: "POST /sinks",
            id: "setSink",
            summary: "Create or change a sink",
            handler: buffered(sinks::change::set),
            access: Access::Operator(
                Audit::Summary,
                Cost::Has {
                    what: "A lane that is above a lower limit drops messages",
                    command: "sinks set",
                },
            ),
            schema: |it| {
                it.body::<SinkSettings>()
                    .answer::<Sink>(200, "The sink was changed")
                    .answer::<Sink>(201, "The sink is new")
                    .tagged()
                    .conditional()
                    .errors(&[409, 503, 504, 507])
            },
        },
        Route {
            request: "POST /sink-checks",
            id: "checkSink",
            summary: "The settings that a change of a sink would lead to; nothing changes",
            handler: buffered(sinks::change::check),
            access: Access::Operator(Audit::Summary, Cost::Free),
            schema: |it| {
                it.body::<SinkSettings>()
                    .ok::<SinkSettings>()
                    .errors(&[409, 503])
            },
        },
        Route {
            request: "GET /sinks/{name}",
            id: "getSink",
            summary: "One sink",
            handler: buffered(sinks::show),
            access: Access::Viewer,
            schema: |it| it.ok::<Sink>().tagged().errors(&[404]),
        },
        Route {
            request: "DELETE /sinks/{name}",
            id: "removeSink",
            summary: "Remove a sink with its queue",
            handler: buffered(sinks::change::remove),
            access: Access::Operator(
                Audit::Target,
                Cost::Has {
                    what: "Its queue and its dead letters are deleted",
                    command: "sinks remove",
                },
            ),
            schema: |it| it.done().conditional().errors(&[404, 409, 503, 504]),
        },
        Route {
            request: "POST /sinks/{name}/test",
            id: "testSink",
            summary: "Send an empty batch",
            handler: buffered(sinks::test),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| it.ok::<SinkTest>().errors(&[404]),
        },
        Route {
            request: "POST /sinks/{name}/render",
            id: "renderSink",
            summary: "What the sink would do with a message; nothing is sent",
            handler: buffered(sinks::render::render),
            access: Access::Operator(Audit::Summary, Cost::Free),
            schema: |it| it.body::<SampleMessage>().ok::<Rendered>().errors(&[404]),
        },
        Route {
            request: "POST /sinks/{name}/skip",
            id: "skipRecords",
            summary: "Make dead letters of the records that have failed alone",
            handler: buffered(sinks::dead::skip),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| {
                it.query::<SkipQuery>()
                    .answer::<Skipping>(202, "Their lanes have the order")
                    .errors(&[404])
            },
        },
        Route {
            request: "GET /sinks/{name}/dead",
            id: "listDeadLetters",
            summary: "The dead letters, oldest first",
            handler: buffered(sinks::dead::list),
            access: Access::Viewer,
            schema: |it| {
                it.query::<PageQuery>()
                    .ok::<Page<DeadLetter>>()
                    .errors(&[404, 503])
            },
        },
        Route {
            request: "POST /sinks/{name}/dead",
            id: "resendDeadLetters",
            summary: "Send the dead letters again",
            handler: buffered(sinks::dead::resend),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| {
                it.answer::<Resending>(202, "The order is stored")
                    .errors(&[404, 503, 504])
            },
        },
        Route {
            request: "DELETE /sinks/{name}/dead",
            id: "dropDeadLetters",
            summary: "Drop the dead letters",
            handler: buffered(sinks::dead::discard),
            access: Access::Operator(
                Audit::Target,
                Cost::Has {
                    what: "The messages are deleted",
                    command: "sinks dead",
                },
            ),
            schema: |it| it.done().errors(&[404, 503, 504]),
        },
    ];
    Subject {
        name: "sinks",
        about: "Queues that the cluster sends to HTTP services, PostgreSQL or Kafka, or publishes again.",
        routes,
    }
}
