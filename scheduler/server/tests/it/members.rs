//! Schedulers join a running one, lead, and leave, through the service and the configuration that
//! people use.

use tonic::Code;
use tonic::transport::Channel;
use trainyard_grpc::member_service_client::MemberServiceClient;
use trainyard_proto::v1::*;
use trainyard_scheduler::admin::init::{IssueArgs, Subject, issue};
use trainyard_scheduler::config::{Config, Overrides};
use trainyard_scheduler::daemon::run::{Daemon, RunError};

use crate::common::{Group, create_job, furnish, get_job, within};

async fn list(channel: &Channel) -> Vec<Member> {
    let mut client = MemberServiceClient::new(channel.clone());
    let listed = client.list_members(ListMembersRequest {}).await.unwrap();
    listed.into_inner().members
}

/// The configuration of a new member, as `issue` writes it.
fn invite(group: &Group, member: u64, address: &str) -> Config {
    let out = group.path(&format!("members/{member}"));
    issue(&IssueArgs {
        authority: group.path("authority"),
        subject: Subject {
            member: Some(member),
            node: None,
            client: None,
        },
        out: out.clone(),
        address: Some(address.into()),
        schedulers: vec![group.addresses[0].to_string()],
    })
    .unwrap();
    let mut config = Config::load(&out.join("scheduler.toml"), &Overrides::default()).unwrap();
    config.raft.tick_ms = 20;
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_scheduler_joins_takes_over_and_the_first_one_leaves() {
    let group = Group::start(1).await;
    group.leader().await;
    let first = group.admin(0);
    furnish(&first, 0).await;
    let job = create_job(&first, "before").await;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config = invite(&group, 2, &address);
    // It asks before it was added, and waits.
    let second = tokio::spawn(Daemon::start(config, Some(listener)));
    let mut client = MemberServiceClient::new(first.clone());
    let added = within("the addition", async {
        loop {
            let request = AddMemberRequest {
                member_id: 2,
                address: address.clone(),
            };
            match client.add_member(request).await {
                Ok(member) => break member.into_inner(),
                // The group has not told everybody yet what it knows.
                Err(error) if error.message().contains("feature level") => {
                    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    });
    assert_eq!(added.await.role(), MemberRole::Learner);
    let second = within("the second member", second).await.unwrap().unwrap();
    within("its vote", async {
        while list(&first)
            .await
            .iter()
            .any(|m| m.role() == MemberRole::Learner)
        {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    let listed = list(&first).await;
    assert!(
        listed
            .iter()
            .all(|m| m.disk_bytes > 0 && !m.version.is_empty()),
        "{listed:?}"
    );

    let leader = client
        .transfer_leadership(TransferLeadershipRequest {
            name: "members/2".into(),
        })
        .await
        .unwrap();
    assert_eq!(leader.into_inner().leader, "members/2");
    let removal = |incarnation| RemoveMemberRequest {
        name: "members/1".to_owned(),
        incarnation,
    };
    let other = client.remove_member(removal(listed[0].incarnation + 1));
    assert_eq!(other.await.unwrap_err().code(), Code::NotFound);
    assert_eq!(list(&first).await.len(), 2);
    let meant = client.remove_member(removal(listed[0].incarnation));
    meant.await.unwrap();
    let end = within(
        "the end of the first",
        group.daemons[0].as_ref().unwrap().failed(),
    )
    .await;
    assert!(matches!(end, RunError::Removed(_)), "{end}");

    let identity = group.identity("clients/admin");
    let tls = identity.client_tls(trainyard_runtime::tls::Server::Member);
    let endpoint = tonic::transport::Endpoint::from_shared(format!("https://{address}"));
    let alone = endpoint.unwrap().tls_config(tls).unwrap().connect_lazy();
    let found = within("the job", async {
        loop {
            match get_job(&alone, &job.name).await {
                Err(error) if error.code() == Code::Unavailable => {}
                found => break found.unwrap(),
            }
        }
    });
    assert_eq!(found.await.uid, job.uid);
    assert_eq!(list(&alone).await.len(), 1);
    second.stop().await;
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_certificate_is_that_of_the_one_in_use() {
    let group = Group::start(1).await;
    group.leader().await;
    // Somebody is about to write another one.
    std::fs::write(group.path("members/1/tls/cert.pem"), "").unwrap();
    let listed = list(&group.admin(0)).await;
    assert!(listed[0].certificate_expire_time.is_some(), "{listed:?}");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_initial_scheduler_with_an_empty_disk_must_rejoin() {
    let mut group = Group::start(3).await;
    for daemon in group.daemons.iter().flatten() {
        let mut level = daemon.context.changes.level.subscribe();
        within("a level", level.wait_for(|level| level.number() > 1))
            .await
            .unwrap();
    }
    for member in 0..3 {
        group.stop_member(member).await;
    }
    let config = group.config(2);
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    let alone = group.try_start_member(2).await.unwrap_err().to_string();
    assert!(
        alone.contains("has-data") && alone.contains("rejoin"),
        "{alone}"
    );

    // As on a host that was installed again from the files of `init`.
    std::fs::remove_file(config.tls_dir.join("has-data")).unwrap();
    let start = tokio::time::timeout(std::time::Duration::from_secs(1), group.try_start_member(2));
    assert!(start.await.is_err(), "it waits for a majority");
    group.start_member(0).await;
    group.start_member(1).await;
    group.leader().await;
    let told = group.try_start_member(2).await.unwrap_err().to_string();
    assert!(told.contains("according to scheduler"), "{told}");

    let identity = group.identity("members/3");
    trainyard_scheduler::daemon::join::rejoin(&config, &identity)
        .await
        .unwrap();
    group.start_member(2).await;
    group.stop().await;
}
