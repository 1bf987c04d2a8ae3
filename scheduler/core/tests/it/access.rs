//! Users and API tokens: who a token stands for, and what is refused.

use prost_types::Timestamp;
use trainyard_core::access::TokenRefusal;
use trainyard_core::{Refusal, Reply, State, levels};
use trainyard_proto::v1::{AuditRecord, Token, User};
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::World;

fn at(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

fn user(w: &mut World, id: &str) -> Result<Reply, Refusal> {
    let user = User {
        name: format!("users/{id}"),
        ..User::default()
    };
    w.apply(Kind::CreateUser(store::CreateUser {
        user: Some(user),
        request_id: String::new(),
    }))
    .reply
}

fn token(w: &mut World, name: &str, hash: u8, end: i64, by_user: bool) -> Result<Reply, Refusal> {
    w.apply(Kind::CreateToken(store::CreateToken {
        token: Some(store::ApiToken {
            token: Some(Token {
                name: name.into(),
                expire_time: Some(at(end)),
                ..Token::default()
            }),
            hash: vec![hash],
            ..Default::default()
        }),
        by_user,
    }))
    .reply
}

fn delete(name: &str) -> store::Delete {
    store::Delete {
        name: name.into(),
        ..store::Delete::default()
    }
}

#[test]
fn an_ended_session_never_comes_back_and_its_token_stays() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    user(&mut w, "ann").unwrap();
    token(&mut w, "users/ann/tokens/a", 1, 90_000, false).unwrap();
    let ns = |seconds: i64| seconds * 1_000_000_000;
    let end = |w: &mut World, seconds| {
        let command = store::EndSession {
            token: "users/ann/tokens/a".into(),
            expiry_nanos: ns(seconds),
        };
        w.apply(Kind::EndSession(command)).reply.unwrap();
    };
    end(&mut w, 5_000);
    end(&mut w, 5_000);
    let has_ended = |w: &World, seconds| w.state.has_ended_session("a", ns(seconds));
    assert_eq!(
        [4_999, 5_000, 5_001].map(|it| has_ended(&w, it)),
        [false, true, false]
    );

    (6_000..6_100).for_each(|seconds| end(&mut w, seconds));
    let size = |w: &World| w.state.to_snapshot().len();
    let full = size(&w);
    (6_100..6_200).for_each(|seconds| end(&mut w, seconds));
    assert!(size(&w) < full + 50, "the records are bounded");
    assert!((6_000..6_200).chain([5_000]).all(|it| has_ended(&w, it)));
    assert!(!has_ended(&w, 6_200));
    assert_eq!(w.state.token_holder("a", &[1], &at(2_000)), Ok("ann"));
    assert_eq!(
        State::from_snapshot(&w.state.to_snapshot()).unwrap(),
        w.state
    );
}

#[test]
fn a_token_stands_for_its_user_until_it_ends_or_is_revoked() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    user(&mut w, "ann").unwrap();
    token(&mut w, "users/ann/tokens/a", 1, 5_000, false).unwrap();
    token(&mut w, "users/ann/tokens/b", 2, 9_000, false).unwrap();
    let holder = |state: &State, id, hash, now| {
        let found = state.token_holder(id, &[hash], &at(now));
        found.map(str::to_owned)
    };
    assert_eq!(holder(&w.state, "a", 1, 4_999).unwrap(), "ann");
    let name = || "users/ann/tokens/a".to_owned();
    for (id, hash, now, why) in [
        ("c", 1, 2_000, TokenRefusal::Unknown),
        ("a", 2, 2_000, TokenRefusal::Wrong(name())),
        ("a", 1, 5_000, TokenRefusal::Expired(name())),
    ] {
        assert_eq!(holder(&w.state, id, hash, now), Err(why));
    }
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored, w.state);
    assert_eq!(holder(&restored, "b", 2, 2_000).unwrap(), "ann");

    let of_another = w.apply(Kind::DeleteToken(delete("users/bob/tokens/a")));
    assert!(of_another.reply.is_err());
    assert_eq!(holder(&w.state, "a", 1, 2_000).unwrap(), "ann");
    w.ok(Kind::DeleteToken(delete("users/ann/tokens/a")));
    assert_eq!(
        holder(&w.state, "a", 1, 2_000),
        Err(TokenRefusal::Unknown),
        "revoked"
    );
    w.ok(Kind::DeleteUser(delete("users/ann")));
    assert_eq!(holder(&w.state, "b", 2, 2_000), Err(TokenRefusal::Unknown));
    assert!(w.state.tokens("users/-", "", 9).is_empty());
}

#[test]
fn invalid_input_is_refused_and_changes_nothing() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    user(&mut w, "ann").unwrap();
    token(&mut w, "users/ann/tokens/a", 1, 5_000, false).unwrap();
    let before = (w.state.users("", 9), w.state.tokens("users/-", "", 9));
    let refused = |reply: Result<Reply, Refusal>, words: &str| {
        let refusal = reply.unwrap_err().to_string();
        assert!(refusal.contains(words), "{refusal}");
    };
    refused(user(&mut w, "ann"), "already exists");
    refused(user(&mut w, "a b"), "use 1 to 64 letters");
    let of_nobody = token(&mut w, "users/bob/tokens/b", 1, 5_000, false);
    refused(of_nobody, "trainyard user list shows");
    let of_another = token(&mut w, "users/ann2/tokens/a", 1, 5_000, true);
    refused(of_another, "already exists");
    let over = token(&mut w, "users/ann/tokens/b", 1, 900, false);
    refused(over, "is in the past");
    let gone = w.apply(Kind::DeleteToken(delete("users/ann/tokens/b")));
    refused(gone.reply, "trainyard token list shows");
    let after = (w.state.users("", 9), w.state.tokens("users/-", "", 9));
    assert_eq!(before, after);
}

#[test]
fn a_repeated_create_gives_the_same_token_another_value() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    // Users who create a token for themselves need not exist yet.
    token(&mut w, "users/ann/tokens/a", 1, 5_000, true).unwrap();
    assert!(w.state.user("users/ann").is_some());
    token(&mut w, "users/ann/tokens/a", 2, 5_000, true).unwrap();
    assert_eq!(w.state.tokens("users/ann", "", 9).len(), 1);
    assert!(w.state.token_holder("a", &[1], &at(2_000)).is_err());
    assert_eq!(w.state.token_holder("a", &[2], &at(2_000)), Ok("ann"));
}

#[test]
fn a_user_has_a_hundred_tokens_at_most_and_those_that_are_over_make_room() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    for n in 0..100 {
        let end = if n == 0 { 2_000 } else { 9_000 };
        token(&mut w, &format!("users/ann/tokens/t{n}"), 1, end, true).unwrap();
    }
    let refused = token(&mut w, "users/ann/tokens/more", 1, 9_000, true).unwrap_err();
    assert!(refused.to_string().contains("delete some"), "{refused}");
    w.now = 3_000;
    token(&mut w, "users/ann/tokens/more", 1, 9_000, true).unwrap();
    assert_eq!(w.state.tokens("users/ann", "", 200).len(), 100);
}

pub(crate) fn ask(w: &mut World, user: &str, kind: Kind) -> Result<Reply, Refusal> {
    let caller = store::Caller {
        user: user.into(),
        address: "10.0.0.4".into(),
        ..Default::default()
    };
    let command = levels::asked_by(caller, levels::command(kind, w.time()));
    w.log.push(command.clone());
    w.state.apply(w.log.len() as u64, &command).reply
}

#[test]
fn the_trail_keeps_the_earlier_wording_of_a_refusal_below_level_12() {
    let today = "users/ann already exists; choose another name, or delete the existing one first";
    let earlier = "users/ann exists already; choose another name or delete it first";
    for (level, stored) in [(11, earlier), (12, today)] {
        let mut w = World::new(1, 4);
        w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level }));
        user(&mut w, "ann").unwrap();
        let again = Kind::CreateUser(store::CreateUser {
            user: Some(User {
                name: "users/ann".into(),
                ..User::default()
            }),
            request_id: String::new(),
        });
        // The caller gets today's wording at every level.
        assert_eq!(ask(&mut w, "ann", again).unwrap_err().message, today);
        assert_eq!(w.state.audit_records(0, 9)[0].message, stored, "at {level}");
    }
}

#[test]
fn the_trail_has_what_people_asked_for_and_what_came_of_it() {
    let mut w = World::new(1, 4);
    let j = w.submit("j", 1);
    w.plan();
    assert!(w.state.audit_records(0, 9).is_empty(), "nobody asked");
    let end = |name: &str| {
        Kind::TerminateJob(store::TerminateJob {
            name: name.into(),
            cause: store::TerminateCause::Requested.into(),
            ..store::TerminateJob::default()
        })
    };
    ask(&mut w, "ann", end(&j)).unwrap();
    ask(&mut w, "bob", end(&format!("{j}x"))).unwrap_err();
    assert_eq!(w.job("j").ended_by, "ann");
    let records = w.state.audit_records(0, 9);
    let lines: Vec<String> = records
        .iter()
        .map(|r| {
            format!(
                "{} {} {} {} {}",
                r.user, r.address, r.action, r.resource, r.result
            )
        })
        .collect();
    assert_eq!(
        lines,
        [
            format!("ann 10.0.0.4 TerminateJob {j} OK"),
            format!("bob 10.0.0.4 TerminateJob {j}x NOT_FOUND"),
        ]
    );
    assert!(records[1].message.contains("does not exist"));
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored.audit_records(0, 9), records);
    assert_eq!(restored.audit_records(records[0].revision, 9).len(), 1);
}

#[test]
fn the_trail_is_bounded_and_what_was_exported_goes() {
    let mut w = World::new(1, 4);
    let seen = |count| {
        let records = vec![AuditRecord::default(); count];
        Kind::TakeAudit(store::TakeAudit {
            records,
            used_tokens: Vec::new(),
        })
    };
    for _ in 0..12 {
        w.ok(seen(1_000));
    }
    assert!(w.state.old_audit_records(3_000).is_empty());
    let old = w.state.old_audit_records(1_500);
    assert_eq!(old.len(), 2_000, "those of one entry stay together");
    let through = old.last().unwrap().revision;
    w.ok(Kind::DropAudit(store::DropAudit { through }));
    assert_eq!(w.state.audit_records(0, usize::MAX).len(), 10_000);
    for _ in 0..15 {
        w.ok(seen(1_000));
    }
    assert_eq!(w.state.audit_records(0, usize::MAX).len(), 20_000);
}
