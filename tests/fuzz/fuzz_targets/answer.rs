//! Feeds arbitrary bytes to the reader of the HTTP service's answers. It must not panic. Only status 200 allows, and an answer
//! about rules allows only with rules.
#![no_main]

use flotte_auth::http::{Answer, Question};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    // Random bytes seldom allow, so the input is also tried as the rest of an answer that does.
    let allowing = [br#"{"result":"allow","#, input, b"}"].concat();
    let rule = br#"{"result":"allow","acl":[{"permission":"allow","action":"all","topic":"#;
    let with_rule = [&rule[..], input, b"}]}"].concat();
    for body in [input, &allowing, &with_rule] {
        let _ = Question::Login.read(200, body, 1);
        let _ = Question::EmqxLogin.read(200, body, 1);
        assert!(!matches!(
            Question::Login.read(302, body, 1),
            Ok(Answer::Allow(_))
        ));
        if let Ok(Answer::Allow(grant)) = Question::Rules.read(200, body, 1) {
            assert!(grant.rules.is_some() && grant.user.is_none());
        }
    }
});
