//! Feeds arbitrary bytes to the readers of tokens and of their claims. They must not panic. Accepted claims have a user and an end
//! in the future, and their rules are never lost.
#![no_main]

use flotte_auth::jwt::{Token, identity_from};
use flotte_config::auth::Config;
use libfuzzer_sys::fuzz_target;

const NOW_MS: u64 = 100_000;

fuzz_target!(|input: &[u8]| {
    let _ = Token::parse(input);
    let config = Config::default();
    if let Ok(identity) = identity_from(&config, input, &|_| Some("c".into()), NOW_MS) {
        assert!(identity.username.is_some() && identity.ends_at_ms > Some(NOW_MS));
    }
    // Random bytes seldom are valid claims, so the input is also tried as the rules of such claims.
    let claims = [br#"{"sub":"ann","exp":200,"rules":"#, input, b"}"].concat();
    if let Ok(identity) = identity_from(&config, &claims, &|_| Some("c".into()), NOW_MS) {
        assert!(identity.rules.is_some());
    }
});
