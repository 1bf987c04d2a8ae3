//! Who a join token admits, and whom it does not.

use prost_types::Timestamp;
use trainyard_core::{Refusal, Reply, State};
use trainyard_proto::v1::{Authority, Certificate, JoinToken, JoinTokenKind};
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::World;

const TOKEN: &str = "joinTokens/t";

fn token(w: &mut World, kind: JoinTokenKind, uses: u32, end: i64) {
    w.ok(Kind::CreateJoinToken(store::CreateJoinToken {
        token: Some(store::KeptJoinToken {
            token: Some(JoinToken {
                name: TOKEN.into(),
                kind: kind.into(),
                uses,
                expire_time: Some(Timestamp {
                    seconds: end,
                    nanos: 0,
                }),
                ..JoinToken::default()
            }),
            hash: vec![7],
            ..store::KeptJoinToken::default()
        }),
    }));
}

fn join(w: &mut World, name: &str, hash: u8, key: u8) -> Result<Reply, Refusal> {
    w.apply(Kind::IssueCertificate(store::IssueCertificate {
        certificate: Some(Certificate {
            name: name.into(),
            serial: format!("{key:x}"),
            issue_time: Some(w.time()),
            expire_time: Some(Timestamp {
                seconds: w.now + 1_000,
                nanos: 0,
            }),
            ..Certificate::default()
        }),
        join_token: TOKEN.into(),
        token_hash: vec![hash],
        key_hash: vec![key],
        expired: None,
    }))
    .reply
}

fn refused(reply: Result<Reply, Refusal>, words: &str) {
    let refusal = reply.unwrap_err().to_string();
    assert!(refusal.contains(words), "{refusal}");
}

#[test]
fn a_token_admits_as_many_hosts_as_it_says_and_a_repeat_counts_once() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    token(&mut w, JoinTokenKind::Node, 2, 2_000);
    join(&mut w, "node/a", 7, 1).unwrap();
    join(&mut w, "node/a", 7, 1).unwrap();
    assert_eq!(w.state.joined_with(TOKEN, &[1]), Some("node/a"));
    refused(join(&mut w, "node/b", 7, 1), "with the same key for node/a");
    join(&mut w, "node/b", 7, 2).unwrap();
    refused(
        join(&mut w, "node/c", 7, 3),
        "no uses left; it was used by node/a, node/b",
    );
    let names = w.state.certificates().map(|c| c.name.clone());
    assert_eq!(names.collect::<Vec<_>>(), ["node/a", "node/b"]);
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored, w.state);
}

#[test]
fn a_refused_join_gives_the_reason_and_the_remedy() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    refused(join(&mut w, "node/a", 7, 1), "this join token is unknown");
    token(&mut w, JoinTokenKind::Node, 9, 2_000);
    refused(join(&mut w, "node/a", 8, 1), "trainyard node token create");
    refused(join(&mut w, "member/2", 7, 1), "`trainyard-agent join`");
    refused(join(&mut w, "node/n1", 7, 1), "trainyard node lost -n n1");
    assert!(w.state.join_tokens(&w.time())[0].joined.is_empty());
    w.now = 2_000;
    refused(
        join(&mut w, "node/a", 7, 1),
        "expired at 1970-01-01T00:33:20Z",
    );
    assert!(w.state.join_tokens(&w.time()).is_empty());
    let delete = store::Delete {
        name: TOKEN.into(),
        ..store::Delete::default()
    };
    w.ok(Kind::DeleteJoinToken(delete));
    refused(join(&mut w, "node/a", 7, 1), "this join token is unknown");
}

#[test]
fn a_name_is_revoked_with_what_it_had_and_not_with_what_it_gets_later() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    let revoke =
        |name: &str| Kind::RevokeCertificate(store::RevokeCertificate { name: name.into() });
    assert_eq!(w.state.revoked("node/a", "1f", 900), None);
    w.ok(revoke("node/a"));
    let revoked = |w: &World, holder, serial, issued| {
        let time = w.state.revoked(holder, serial, issued);
        time.map(|time| time.seconds)
    };
    assert_eq!(revoked(&w, "node/a", "1f", 1_000), Some(1_000));
    assert_eq!(revoked(&w, "node/a", "1f", 1_001), None);
    assert_eq!(revoked(&w, "node/b", "1f", 900), None);
    w.ok(revoke("serial/1f"));
    assert_eq!(revoked(&w, "node/a", "1f", 1_001), Some(1_001));
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored, w.state);
}

#[test]
fn a_host_that_takes_the_place_of_a_lost_one_is_the_only_one_of_that_name() {
    let mut w = World::new(1, 4);
    w.now = 1_000;
    token(&mut w, JoinTokenKind::Node, 9, 2_000);
    join(&mut w, "node/new", 7, 1).unwrap();
    assert_eq!(w.state.revoked("node/new", "1f", 900), None);
    w.now = 1_100;
    join(&mut w, "node/new", 7, 2).unwrap();
    assert!(w.state.revoked("node/new", "1f", 1_001).is_some());
    assert_eq!(w.state.revoked("node/new", "1f", 1_100), None);
}

#[test]
fn a_revoked_host_does_not_come_back_with_the_token_that_admitted_it() {
    for name in ["node/a", "serial/1"] {
        let mut w = World::new(1, 4);
        w.rise();
        w.now = 1_000;
        token(&mut w, JoinTokenKind::Node, 9, 2_000);
        for _ in 0..3 {
            join(&mut w, "node/a", 7, 1).unwrap();
        }
        w.ok(Kind::RevokeCertificate(store::RevokeCertificate {
            name: name.into(),
        }));
        assert_eq!(w.state.join_tokens_that_admitted(name, &w.time()), [TOKEN]);
        assert!(
            w.state
                .join_tokens_that_admitted("node/b", &w.time())
                .is_empty()
        );
        for key in [1, 2] {
            refused(join(&mut w, "node/a", 7, key), "was revoked at");
        }
        join(&mut w, "node/b", 7, 3).unwrap();
        assert_eq!(
            State::from_snapshot(&w.state.to_snapshot()).unwrap(),
            w.state
        );
    }
}

#[test]
fn a_join_is_not_repeated_late_or_after_another_host_took_the_name() {
    let mut w = World::new(1, 4);
    w.rise();
    w.now = 1_000;
    token(&mut w, JoinTokenKind::Node, 9, 9_000);
    for key in 1..=3 {
        join(&mut w, "node/a", 7, key).unwrap();
    }
    refused(join(&mut w, "node/a", 7, 2), "was revoked at");
    join(&mut w, "node/a", 7, 3).unwrap();
    w.now += 1_801;
    refused(join(&mut w, "node/a", 7, 3), "more than 30 minutes ago");
}

#[test]
fn an_authority_takes_the_place_of_another_one_at_a_time() {
    let mut w = World::new(1, 4);
    let kept = |id: &str| {
        Some(store::KeptAuthority {
            authority: Some(Authority {
                id: id.into(),
                ..Authority::default()
            }),
            ..store::KeptAuthority::default()
        })
    };
    let replace = |old: &str, new: &str| {
        Kind::ReplaceAuthority(store::ReplaceAuthority {
            old: kept(old),
            new: kept(new),
        })
    };
    let remove = |stays: &str| {
        Kind::RemoveAuthority(store::RemoveAuthority {
            stays: stays.into(),
        })
    };
    assert!(w.state.trusts("any"), "what the group began with");
    refused(w.apply(remove("a")).reply, "only one certificate authority");
    w.ok(replace("a", "b"));
    assert!(w.state.trusts("a") && w.state.trusts("b") && !w.state.trusts("c"));
    refused(w.apply(replace("b", "c")).reply, "already being replaced");
    refused(w.apply(remove("a")).reply, "replaced in the meantime");
    w.ok(remove("b"));
    assert!(!w.state.trusts("a") && w.state.trusts("b"));
    refused(w.apply(replace("a", "c")).reply, "replaced in the meantime");
    w.ok(replace("b", "c"));
    let mut restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored, w.state);
    restored.forget_authorities();
    assert!(restored.trusts("a"));
}

#[test]
fn a_node_returns_with_its_expired_certificate_unless_that_was_revoked_or_replaced() {
    let mut w = World::new(1, 4);
    w.rise();
    let name = "node/n1";
    let certificate = |w: &World| Certificate {
        name: name.into(),
        serial: w.now.to_string(),
        issue_time: Some(w.time()),
        expire_time: Some(Timestamp {
            seconds: w.now + 5_000,
            nanos: 0,
        }),
        ..Certificate::default()
    };
    let come_back = |w: &mut World, expired: &Certificate| {
        w.apply(Kind::IssueCertificate(store::IssueCertificate {
            certificate: Some(certificate(w)),
            join_token: TOKEN.into(),
            token_hash: vec![7],
            key_hash: vec![1],
            expired: Some(expired.clone()),
        }))
        .reply
    };
    w.ok(Kind::TrustHost(store::TrustHost {
        name: "trustedHosts/n1".into(),
        revoke: false,
    }));
    token(&mut w, JoinTokenKind::Node, 2, 1 << 40);
    let first = certificate(&w);
    refused(come_back(&mut w, &first), "has not expired");
    w.now += 6_000;
    refused(join(&mut w, name, 7, 2), "already exists");
    come_back(&mut w, &first).unwrap();
    let second = certificate(&w);
    come_back(&mut w, &first).unwrap();
    w.now += 2_000;
    refused(come_back(&mut w, &first), "was replaced");
    w.now += 6_000;
    assert_eq!(
        w.state.node("nodes/n1").unwrap().certificate_expire_time,
        second.expire_time
    );
    for revoked in [format!("serial/{}", second.serial), name.to_owned()] {
        w.ok(Kind::RevokeCertificate(store::RevokeCertificate {
            name: revoked,
        }));
        refused(come_back(&mut w, &first), "was revoked");
        refused(come_back(&mut w, &second), "was revoked");
    }
}
