//! Every kind of credential against every way in which its source can lose its rights; limited
//! credentials; suspended users.

use prost_types::Timestamp;
use trainyard_core::access::{Need, Present, Report};
use trainyard_core::{Refusal, Reply, State, levels};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, Caller, Ticket, command::Kind};

use crate::world::{W, World, job, spec};

const HOST: &str = "login1";
const HASH: &[u8] = b"hash";
const DAY_S: i64 = 86_400;

fn caller(user: &str, credential: &str) -> Caller {
    Caller {
        user: user.into(),
        credential: credential.into(),
        job: credential.strip_prefix("job/").unwrap_or_default().into(),
        ..Caller::default()
    }
}

fn ask(w: &mut World, caller: &Caller, kind: Kind) -> Result<Reply, Refusal> {
    let command = levels::asked_by(caller.clone(), levels::command(kind, w.time()));
    w.log.push(command.clone());
    w.state.apply(w.log.len() as u64, &command).reply
}

fn at(w: &World, after_s: i64) -> Present<'static> {
    let seconds = w.time().seconds + after_s;
    Present {
        administrators: &[],
        now: Timestamp { seconds, nanos: 0 },
    }
}

fn administrator() -> Option<RoleGrant> {
    Some(RoleGrant {
        role: Role::Administrator.into(),
        workspace: String::new(),
    })
}

fn own_role(w: &mut World, revoke: bool) {
    let (user, grant) = ("users/ann".into(), administrator());
    w.ok(Kind::ChangeRole(store::ChangeRole {
        user,
        grant,
        revoke,
    }));
}

fn group_role(w: &mut World, revoke: bool) {
    let (group, grant) = ("groups/unix:admins".into(), administrator());
    w.ok(Kind::ChangeGroupRole(store::ChangeGroupRole {
        group,
        grant,
        revoke,
    }));
}

fn trust(w: &mut World, revoke: bool) {
    let name = format!("trustedHosts/{HOST}");
    w.ok(Kind::TrustHost(store::TrustHost { name, revoke }));
}

/// The login node reports ann with these groups.
fn sign_in(w: &mut World, groups: &[&str]) -> Ticket {
    let account = HostAccount {
        name: "ann".into(),
        uid: 2001,
        groups: groups.iter().map(|&group| group.into()).collect(),
        ..HostAccount::default()
    };
    let report = w
        .state
        .vouch_for_user(HOST, &account, (&[], false), &w.time());
    if let Report::Change(update) = report.unwrap() {
        let updates = vec![update];
        w.ok(Kind::RecordMemberships(store::RecordMemberships {
            updates,
        }));
    }
    w.state.user_ticket(HOST, &account, &w.time()).unwrap()
}

fn suspend(w: &mut World) {
    let name = "users/ann".into();
    w.ok(Kind::SuspendUser(SuspendUserRequest { name }));
}

fn resume(w: &mut World) {
    let name = "users/ann".into();
    w.ok(Kind::ResumeUser(ResumeUserRequest { name }));
}

fn delete(w: &mut World) {
    w.ok(Kind::DeleteUser(store::Delete {
        name: "users/ann".into(),
        ..store::Delete::default()
    }));
}

fn create_token(w: &mut World, by: &Caller, user: &str, id: &str, limits: Token) {
    let token = Some(Token {
        name: format!("users/{user}/tokens/{id}"),
        expire_time: Some(at(w, 30 * DAY_S).now),
        origin: Some(w.state.origin_of(by, Some(user))),
        ..limits
    });
    let token = Some(store::ApiToken {
        token,
        hash: HASH.into(),
        ..Default::default()
    });
    let by_user = false;
    ask(
        w,
        by,
        Kind::CreateToken(store::CreateToken { token, by_user }),
    )
    .unwrap();
}

fn submit(w: &mut World, id: &str, spec: JobSpec, held: bool) {
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job(id),
            uid: format!("uid-{id}"),
            user: "ann".into(),
            spec: Some(spec),
            held,
            ..Job::default()
        }),
        ..store::CreateJob::default()
    }));
}

fn job_ticket(w: &World) -> Option<Ticket> {
    let wanted = VouchForJobRequest {
        job: job("runs"),
        uid: "uid-runs".into(),
        attempt: w.attempt("runs").number,
    };
    w.state.job_ticket("n1", &wanted, &w.time()).ok()
}

/// ann is an administrator through a group, and her job `runs` runs. root is another administrator.
fn site(credential: JobCredential) -> World {
    let mut w = World::new(1, 4);
    w.rise();
    let (administrators, off) = (vec!["users/root".into()], false);
    w.ok(Kind::EnforceRoles(store::EnforceRoles {
        administrators,
        off,
    }));
    trust(&mut w, false);
    group_role(&mut w, false);
    sign_in(&mut w, &["admins"]);
    let credential = credential.into();
    submit(
        &mut w,
        "runs",
        JobSpec {
            credential,
            ..spec(1)
        },
        false,
    );
    w.plan();
    w.report("n1", "runs", AttemptNodePhase::Running);
    w
}

fn may(w: &World, caller: &Caller, present: &Present<'_>, need: Need, resource: &str) -> bool {
    w.state
        .authorize_caller(caller, present, need, resource)
        .is_ok()
}

type Works = Box<dyn Fn(&World, &Present<'_>) -> bool>;

/// One credential of each kind that comes from ann, and the checks that a scheduler makes when it
/// is used.
fn credentials(w: &mut World) -> Vec<(&'static str, Works)> {
    let (ann, as_root) = (
        caller("ann", "certificate/1"),
        caller("root", "token/issued"),
    );
    let limited = |workspace: &str, read_only| Token {
        workspace: workspace.into(),
        read_only,
        ..Token::default()
    };
    create_token(w, &ann, "ann", "own", Token::default());
    create_token(w, &ann, "ann", "team", limited(W, false));
    create_token(w, &ann, "ann", "reads", limited("", true));
    create_token(w, &ann, "root", "issued", Token::default());
    create_token(w, &as_root, "root", "derived", Token::default());
    let expire_time = Some(at(w, 30 * DAY_S).now);
    for (id, by, kind) in [
        ("node", &ann, JoinTokenKind::Node),
        ("member", &ann, JoinTokenKind::Member),
        ("derived", &as_root, JoinTokenKind::Member),
    ] {
        let token = Some(store::KeptJoinToken {
            token: Some(JoinToken {
                name: format!("joinTokens/{id}"),
                kind: kind.into(),
                user: by.user.clone(),
                // The first is as an earlier release stored it.
                origin: (id != "node").then(|| w.state.origin_of(by, None)),
                expire_time,
                ..JoinToken::default()
            }),
            hash: HASH.into(),
            ..store::KeptJoinToken::default()
        });
        ask(
            w,
            by,
            Kind::CreateJoinToken(store::CreateJoinToken { token }),
        )
        .unwrap();
    }
    for (id, by) in [("direct", &ann), ("derived", &as_root)] {
        let invitation = store::CreateInvitation {
            permit: Some(store::LoginPermit {
                id: id.into(),
                user: "users/root".into(),
                hash: HASH.into(),
                origin: Some(w.state.origin_of(by, None)),
                expire_time,
                ..store::LoginPermit::default()
            }),
            ..store::CreateInvitation::default()
        };
        ask(w, by, Kind::CreateInvitation(invitation)).unwrap();
    }
    let request = |caller: Caller, ticket: Option<Ticket>| -> Works {
        Box::new(move |w, present| {
            ticket
                .iter()
                .all(|ticket| w.state.check_ticket(ticket, None).is_ok())
                && may(w, &caller, present, Need::Role(Role::Reader), W)
        })
    };
    let token = |user, credential: &'static str| -> Works {
        let request = request(caller(user, credential), None);
        Box::new(move |w, present| {
            let token = w.state.token(credential.split_once('/').unwrap().1, HASH);
            token.is_some_and(|token| w.state.check_token_source(token, present).is_ok())
                && request(w, present)
        })
    };
    let join = |name: &'static str| -> Works {
        Box::new(move |w, present| {
            w.state.knows_join_token(name, HASH)
                && w.state.check_join_token_source(name, present).is_ok()
        })
    };
    let invitation = |id: &'static str| -> Works {
        Box::new(move |w, present| {
            w.state
                .invited_user((id, HASH), "new", &present.now)
                .is_ok()
                && w.state.check_invitation_source(id, present).is_ok()
        })
    };
    let of_job = caller("ann", &format!("job/{}", job("runs")));
    let by_uid = w.state.user_ticket(
        HOST,
        &HostAccount {
            name: "ann".into(),
            uid: 2001,
            ..HostAccount::default()
        },
        &w.time(),
    );
    vec![
        ("certificate", request(ann, None)),
        (
            "sign-in by uid",
            request(caller("ann", "host/login1"), Some(by_uid.unwrap())),
        ),
        ("job", request(of_job, Some(job_ticket(w).unwrap()))),
        ("token", token("ann", "token/own")),
        ("session", token("ann", "session/own")),
        ("token for a workspace", token("ann", "token/team")),
        ("token for reading", token("ann", "token/reads")),
        ("token of another user", token("root", "token/issued")),
        ("session of another user", token("root", "session/issued")),
        ("token from such a token", token("root", "token/derived")),
        ("subscription from such a token", {
            let subscription = Subscription {
                origin: Some(w.state.origin_of(&as_root, Some("root"))),
                ..Subscription::default()
            };
            Box::new(move |w, present| {
                w.state
                    .check_subscription_source(&subscription, present)
                    .is_ok()
            })
        }),
        ("node join token", join("joinTokens/node")),
        ("member join token", join("joinTokens/member")),
        ("join token from such a token", join("joinTokens/derived")),
        ("invitation", invitation("direct")),
        ("invitation from such a token", invitation("derived")),
    ]
}

#[test]
fn no_credential_outlives_the_rights_of_its_source() {
    type Step = fn(&mut World);
    let only_own_role: Step = |w| {
        own_role(w, false);
        group_role(w, true);
    };
    let nothing: Step = |_| {};
    // The name, the preparation, the loss, the seconds that pass, and how to undo it.
    let losses: [(&str, Step, Step, i64, Option<Step>); 7] = [
        (
            "revoked role",
            only_own_role,
            |w| own_role(w, true),
            0,
            Some(|w| own_role(w, false)),
        ),
        (
            "revoked role of the group",
            nothing,
            |w| group_role(w, true),
            0,
            Some(|w| group_role(w, false)),
        ),
        (
            "left the group",
            nothing,
            |w| drop(sign_in(w, &[])),
            0,
            Some(|w| drop(sign_in(w, &["admins"]))),
        ),
        (
            "expired membership",
            nothing,
            nothing,
            2 * DAY_S,
            Some(nothing),
        ),
        ("untrusted host", nothing, |w| trust(w, true), 0, None),
        ("suspended", only_own_role, suspend, 0, Some(resume)),
        ("deleted", only_own_role, delete, 0, None),
    ];
    for (loss, prepare, lose, after_s, undo) in losses {
        let mut w = site(JobCredential::Unspecified);
        prepare(&mut w);
        let credentials = credentials(&mut w);
        for (kind, works) in &credentials {
            assert!(works(&w, &at(&w, 0)), "{kind} before: {loss}");
        }
        lose(&mut w);
        w.state = State::from_snapshot(&w.state.to_snapshot()).unwrap();
        for (kind, works) in &credentials {
            assert!(!works(&w, &at(&w, after_s)), "{kind} after: {loss}");
        }
        let Some(undo) = undo else { continue };
        undo(&mut w);
        for (kind, works) in &credentials {
            // A suspension ends the attempt, and the next attempt gets a new credential.
            let is_restored = (*kind, loss) != ("job", "suspended");
            assert_eq!(works(&w, &at(&w, 0)), is_restored, "{kind} undone: {loss}");
        }
    }
}

#[test]
fn a_limited_credential_does_no_more_than_its_limit() {
    let of_job = format!("job/{}", job("runs"));
    for (credential, of_spec, expected) in [
        ("token/own", JobCredential::Unspecified, "1111111"),
        ("token/team", JobCredential::Unspecified, "1111000"),
        ("session/team", JobCredential::Unspecified, "1111000"),
        ("token/reads", JobCredential::Unspecified, "1000100"),
        (&of_job, JobCredential::Unspecified, "1110000"),
        (&of_job, JobCredential::Reader, "1000000"),
        (&of_job, JobCredential::None, "0000000"),
    ] {
        let mut w = site(of_spec);
        assert_eq!(job_ticket(&w).is_none(), of_spec == JobCredential::None);
        if credential != of_job {
            credentials(&mut w);
        }
        let decisions = [
            (Need::Role(Role::Reader), W),
            (Need::EndJob, &job("runs")),
            (Need::Role(Role::Contributor), W),
            (Need::GiveRole, W),
            (Need::Role(Role::Reader), "workspaces/other"),
            (Need::Role(Role::Operator), ""),
            (Need::BeUser, "users/ann"),
        ]
        .map(|(need, resource)| may(&w, &caller("ann", credential), &at(&w, 0), need, resource));
        let decisions = decisions.map(|is_allowed| u8::from(is_allowed).to_string());
        assert_eq!(decisions.concat(), expected, "{credential} {of_spec:?}");
    }
}

#[test]
fn only_a_role_of_ones_own_allows_a_grant_to_oneself() {
    let mut w = site(JobCredential::Unspecified);
    assert!(w.state.grants_through_groups("ann", W, &at(&w, 0)));
    own_role(&mut w, false);
    assert!(!w.state.grants_through_groups("ann", W, &at(&w, 0)));
}

#[test]
fn a_suspension_stops_and_holds_jobs_and_its_end_restores_them() {
    let mut w = site(JobCredential::Unspecified);
    submit(&mut w, "waits", spec(1), false);
    submit(&mut w, "held", spec(1), true);
    let name = "users/ann".to_owned();
    let oneself = Kind::SuspendUser(SuspendUserRequest { name });
    assert!(ask(&mut w, &caller("ann", "token/t"), oneself).is_err());
    assert_eq!(
        w.state.audit_records(0, 100).pop().unwrap().credential,
        "token/t"
    );

    suspend(&mut w);
    assert_eq!(w.desired_phase("n1", "runs"), Some(AttemptPhase::Stop));
    w.exit("n1", "runs", 143);
    w.report("n1", "runs", AttemptNodePhase::Cleaned);
    w.plan();
    let ids = ["runs", "waits", "held"];
    assert_eq!(ids.map(|id| w.execution(id)), [ExecutionState::Queued; 3]);
    let release = Kind::UpdateJob(store::UpdateJob {
        job: Some(Job {
            name: job("waits"),
            ..Job::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["held".into()],
        }),
    });
    assert!(
        w.apply(release)
            .reply
            .unwrap_err()
            .message
            .contains("is suspended")
    );

    w.state = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    resume(&mut w);
    assert_eq!(ids.map(|id| w.job(id).held), [false, false, true]);
    w.plan();
    assert_eq!(w.execution("runs"), ExecutionState::Running);
    assert_eq!(w.job("runs").retry_count, 0);
}

#[test]
fn a_retry_forgets_that_a_suspension_had_held_the_job() {
    let mut w = site(JobCredential::Unspecified);
    submit(&mut w, "waits", spec(1), false);
    suspend(&mut w);
    w.terminate("waits");
    resume(&mut w);
    let job = Some(store::JobReference {
        name: job("waits"),
        uid: String::new(),
    });
    w.ok(Kind::RetryJob(store::RetryJob { job }));
    assert!(!w.job("waits").held_by_suspension);
}

#[test]
fn a_new_user_does_not_inherit_the_limits_of_a_deleted_one() {
    let mut w = site(JobCredential::Unspecified);
    let limits = UserLimits {
        gpus: Some(64),
        ..UserLimits::default()
    };
    w.ok(Kind::UpdateQuota(store::UpdateQuota {
        quota: Some(Quota {
            name: "quota".into(),
            users: ["ann", "bob"].map(|user| (user.to_owned(), limits)).into(),
            ..Quota::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["users.gpus".into()],
        }),
    }));
    delete(&mut w);
    assert_eq!(
        Vec::from_iter(w.state.quota("quota").users.into_keys()),
        ["bob"]
    );
}
