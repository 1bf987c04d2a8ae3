//! Tests of what a site file changes and why it is refused, on settings in memory.

use trainyard_proto::v1::{GroupKind, Job, JobSpec, Membership, Quota, ResourceId, User};
use trainyard_shared::file::Format;

use super::kinds::{Kind, find};
use super::*;

const SITE: &str = "
nodeClasses: [{name: a100, aliases: [big]}]
workspaces:
  - {name: site}
  - name: vision
    weight: 2
    storageBindings: [{share: data, fileServer: {fileServer: nfs}}]
fileServers: [{name: vision/nfs, external: {address: nfs, export: /x}}]
clusters:
  - name: site/all
    vmSize: big
    scaleSettings: {manual: {targetNodeCount: 0}}
    sharedWith: [vision]
    jobLimits: {maxTime: P3D}
    nodeSetup: {setupTask: {commandLine: 'true', stdOutErrPathPrefix: /log, secrets: [{name: KEY, value: hidden}]}}
quotas: [{name: vision, nodes: 2, users: {ann: {gpus: 1}}}]
users:
  - {name: admin, roles: [administrator]}
  - {name: ann, roles: ['owner:vision']}
groups: [{name: 'unix:ops', roles: [operator]}]
trustedHosts: [login1]
";

fn read(text: &str) -> ParsedSite {
    ParsedSite::read("site.yaml", text, Format::Yaml).unwrap()
}

/// A site with the settings of this file, as its administrator sees it.
fn site(text: &str) -> Current {
    let mut current = Current {
        site: read(text).parsed.message,
        unrestricted: true,
        ..Current::default()
    };
    current.caller.name = "users/admin".to_owned();
    let site = &mut current.site;
    site.site_quota.get_or_insert_default();
    site.slurm.get_or_insert_default();
    for workspace in &site.workspaces {
        if find(&site.quotas, &workspace.name).is_none() {
            let name = workspace.name.clone();
            site.quotas.push(Quota {
                name,
                ..Quota::default()
            });
        }
    }
    current
}

fn as_user(name: &str, roles: &[&str]) -> Current {
    let grants = roles.iter().map(|role| roles::parse(role).unwrap());
    Current {
        unrestricted: false,
        caller: User {
            name: format!("users/{name}"),
            grants: grants.collect(),
            ..User::default()
        },
        ..site(SITE)
    }
}

fn outcome(
    current: &Current,
    text: &str,
    prune: bool,
    jobs: &[Job],
) -> Result<Vec<Step>, Vec<Issue>> {
    let file = read(text);
    let mut plan = Plan::new(&file, current, prune);
    let errors = plan.check(&file, current, &[], jobs).errors;
    if errors.is_empty() {
        Ok(plan.steps)
    } else {
        Err(errors)
    }
}

fn changes(current: &Current, text: &str, prune: bool) -> String {
    let steps = outcome(current, text, prune, &[]).unwrap();
    steps
        .iter()
        .map(|step| describe(step, crate::args::Format::Table, true))
        .collect()
}

#[track_caller]
fn refused(current: &Current, text: &str, jobs: &[Job], words: &str) {
    let errors = outcome(current, text, true, jobs).unwrap_err();
    assert!(
        errors.iter().any(|it| it.to_string().contains(words)),
        "{errors:#?}"
    );
}

#[test]
fn an_export_has_no_secret_and_changes_nothing() {
    let current = site(SITE);
    let exported = trainyard_shared::text::yaml::to_string(&current.export());
    assert!(
        exported.contains("KEY") && !exported.contains("hidden"),
        "{exported}"
    );
    for text in [
        SITE,
        &exported,
        &format!("\u{feff}{}", exported.replace('\n', "\r\n")),
    ] {
        assert_eq!(changes(&current, text, true), "");
    }
    refused(&site("{}"), &exported, &[], "TRAINYARD_SECRET_KEY");
    let mut file = read(&exported);
    fill_secrets(&mut file, |name| {
        (name == "TRAINYARD_SECRET_KEY").then(|| "hidden".to_owned())
    });
    assert_eq!(file.parsed.message.clusters, current.site.clusters);
}

#[test]
fn resources_are_created_before_their_users_and_deleted_after_them() {
    let order = |current: &Current, text: &str| -> Vec<String> {
        let steps = outcome(current, text, true, &[]).unwrap();
        steps
            .iter()
            .map(|it| format!("{} {}", it.action(), it.resource))
            .collect()
    };
    let created = [
        "create trustedHosts/login1",
        "create nodeClasses/a100",
        "create workspaces/site",
        "create workspaces/vision",
        "create workspaces/vision/fileServers/nfs",
        "update workspaces/vision",
        "update workspaces/vision/quota",
        "create workspaces/site/clusters/all",
        "update workspaces/site/clusters/all",
        "update workspaces/vision/quota",
        "create users/admin",
        "create users/ann",
        "update groups/unix:ops",
    ];
    assert_eq!(order(&site("{}"), SITE), created);
    let nothing = "{nodeClasses: [], workspaces: [], fileServers: [], clusters: [], users: [], groups: [], trustedHosts: []}";
    let deleted = [
        "update groups/unix:ops",
        "delete users/ann",
        "delete trustedHosts/login1",
        "delete workspaces/site/clusters/all",
        "update workspaces/vision",
        "delete workspaces/vision/fileServers/nfs",
        "delete workspaces/site",
        "delete workspaces/vision",
        "delete nodeClasses/a100",
    ];
    assert_eq!(order(&site(SITE), nothing), deleted);
}

#[test]
fn omitted_keys_and_entries_are_removed_only_by_prune() {
    let current = site(SITE);
    let text = "clusters: [{name: site/all, vmSize: BIG}]\nquotas: []";
    assert_eq!(changes(&current, text, false), "");
    assert_eq!(
        changes(&current, text, true),
        "updated workspaces/vision/quota\n  - nodes: 2\n  - users.ann.gpus: 1\n\
         updated workspaces/site/clusters/all\n  - jobLimits.maxTime: P3D\n\
         updated workspaces/site/clusters/all\n  - sharedWith: vision\n"
    );
    assert_eq!(changes(&current, "{}", true), "");
    assert_eq!(changes(&current, "clusters:\nusers:", true), "");
    assert_eq!(
        changes(
            &current,
            "users: [{name: ann, roles: ['Reader:workspaces/vision']}]",
            false
        ),
        "updated users/ann\n  + roles: reader:vision\nupdated users/ann\n  - roles: owner:vision\n"
    );
}

#[test]
fn an_update_names_only_what_changes() {
    let text = "clusters: [{name: site/all, jobLimits: {maxTime: P3D, memoryGBPerGpu: 4}, schedulingPolicy: {order: fifo}}]\n\
                quotas: [{name: vision, users: {a.b: {runningJobs: 1}}}]";
    let steps = outcome(&site(SITE), text, false, &[]).unwrap();
    let paths: Vec<_> = steps.iter().map(send::paths).collect();
    let cluster = ["job_limits.memory_gb_per_gpu", "scheduling_policy"];
    assert_eq!(paths, [["users.gpus", "users.running_jobs"], cluster]);
    assert!(matches!(&steps[0].request, Request::UpdateQuota(it) if it.users.contains_key("ann")));
}

#[test]
fn every_mistake_is_named_with_its_line() {
    let text = "\
workspaces:
  - oops
  - {name: vision, wight: 3}
  - {name: speech, weight: 0}
  - {name: speech}
clusters:
  - name: site/all
    vmSize: small
    sharedWith: [speach]
    targetNodeCount: 4
  - name: all
    jobLimits: {maxTime: soon}
fileServers: [{name: vision/own, managed: {node: gpu09}}]
users:
  - {name: bob, roles: [owner]}
  - {name: eve, roles: ['reader:nowhere']}
users: []
nodeClasses: [{name: h100, aliases: [BIG]}]
";
    let errors = outcome(&site(SITE), text, false, &[]).unwrap_err();
    let expected = [
        (2, "expected an object"),
        (3, "unknown key; did you mean weight?"),
        (4, "at least 1"),
        (5, "already listed in line 4"),
        (8, "cannot be changed"),
        (9, "no workspace speach"),
        (10, "set by the scheduler; remove it"),
        (11, "WORKSPACE/NAME"),
        (12, "soon"),
        (13, "no node gpu09"),
        (15, "owner:WORKSPACE"),
        (16, "no workspace nowhere"),
        (17, "already set in line 14"),
        (18, "node class a100"),
    ];
    assert_eq!(errors.len(), expected.len(), "{errors:#?}");
    for (error, (line, words)) in errors.iter().zip(expected) {
        assert!(
            error.line == line && error.message.contains(words),
            "{error}"
        );
    }
}

#[test]
fn a_missing_role_is_reported_only_for_what_changes() {
    let owner = as_user("ann", &["owner:vision"]);
    let text = "workspaces:\n- name: vision\n  weight: 2\n  tags: {a: b}";
    assert_eq!(
        changes(&owner, text, false),
        "updated workspaces/vision\n  + tags.a: b\n"
    );
    let text = "workspaces:\n- name: vision\n  weight: 3\n  storageBindings: [{share: s, hostPath: /s}]\n- name: new\n\
                clusters: [{name: site/all, sharedWith: []}]\nusers: [{name: ann, roles: ['owner:vision', reader]}]";
    let errors = outcome(&owner, text, false, &[]).unwrap_err();
    let found = errors
        .iter()
        .map(|it| (it.line, it.message.split(' ').nth(4).unwrap()));
    let expected = [
        (3, "operator"),
        (4, "operator"),
        (5, "operator"),
        (6, "owner:site"),
        (7, "administrator"),
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

#[test]
fn a_quota_is_raised_before_and_lowered_after_a_cluster_grows() {
    let current = site(SITE);
    let cluster = "clusters: [{name: vision/own, scaleSettings: {manual: {targetNodeCount: 3}}}]";
    let errors = outcome(&current, cluster, false, &[]).unwrap_err();
    assert!(errors[0].message.starts_with("needs 3 nodes"), "{errors:?}");
    let text = format!("{cluster}\nquotas: [{{name: vision, nodes: 3, clusters: 0}}]");
    assert_eq!(
        changes(&current, &text, false),
        "updated workspaces/vision/quota\n  - nodes: 2\n  + nodes: 3\ncreated workspaces/vision/clusters/own\n\
         updated workspaces/vision/quota\n  + clusters: 0\n"
    );
}

#[test]
fn prune_keeps_jobs_and_data() {
    let mut current = site(SITE);
    let spec = "mountVolumes: {azureBlobFileSystems: [{containerName: data}], fileServers: [{fileServer: nfs}]}";
    let spec = trainyard_shared::file::read::<JobSpec>("job", spec, Format::Yaml).unwrap();
    let id = current.site.clusters[0].resource();
    let jobs = [Job {
        name: "workspaces/vision/experiments/e/jobs/j".to_owned(),
        user: "ann".to_owned(),
        spec: Some(JobSpec {
            cluster: Some(ResourceId { id }),
            ..spec.message
        }),
        ..Job::default()
    }];
    for (text, words) in [
        (
            "clusters: []",
            "clusters/all: cannot be removed while the job vision/e/j",
        ),
        ("users: []", "users/ann: cannot be removed while"),
        ("fileServers: []", "nfs: cannot be removed while"),
        (
            "fileServers: []",
            "nfs: cannot be removed, because workspaces/vision needs it",
        ),
        (
            "workspaces: [{name: site}]",
            "workspaces/vision: contains jobs",
        ),
        (
            "workspaces: [{name: vision}]",
            "the binding of data cannot be removed",
        ),
        (
            "workspaces: [{name: vision}]",
            "because workspaces/site/clusters/all needs it",
        ),
        ("nodeClasses: []", "vmSize of the cluster site/all"),
    ] {
        refused(&current, text, &jobs, words);
    }
    current.site.file_servers = read("fileServers: [{name: vision/nfs, managed: {node: n}}]")
        .parsed
        .message
        .file_servers;
    assert_eq!(
        changes(
            &current,
            "fileServers: [{name: vision/nfs, managed: {}}]",
            true
        ),
        ""
    );
    refused(&current, "fileServers: []", &[], "stores data");
}

#[test]
fn prune_locks_no_one_out() {
    let mut current = site(SITE);
    refused(
        &current,
        "users: [{name: admin}]",
        &[],
        "your own role administrator",
    );
    current.members.insert("ann".to_owned());
    assert_eq!(
        changes(&current, "users: []", true),
        "updated users/ann\n  - roles: owner:vision\n"
    );
    current.caller.name = "users/configured".to_owned();
    refused(
        &current,
        "users: []",
        &[],
        "no user would have the role administrator",
    );
    current.caller.memberships.push(Membership {
        kind: GroupKind::Unix.into(),
        groups: vec!["ops".to_owned()],
        host: "login1".to_owned(),
        ..Membership::default()
    });
    refused(&current, "groups: []", &[], "your own role operator");
    refused(
        &current,
        "trustedHosts: []",
        &[],
        "you signed in on this host",
    );
}

#[test]
fn slurm_aliases_are_merged_checked_and_exported() {
    let section = "slurm:\n  defaultPartition: gpu\n  accounts: {p1: vision}\n  partitions: {gpu: site/all}\n  features: {skylake: ''}\n";
    let added = changes(&site(SITE), section, false);
    assert!(
        added.starts_with("updated slurm\n") && added.contains("+ partitions.gpu: site/all"),
        "{added}"
    );
    let current = site(&format!("{SITE}{section}"));
    let exported = trainyard_shared::text::yaml::to_string(&current.export());
    assert!(exported.contains("skylake"), "{exported}");
    assert_eq!(changes(&current, &exported, true), "");
    let other = "slurm: {qos: {debug: high}}";
    assert_eq!(
        changes(&current, other, false),
        "updated slurm\n  + qos.debug: high\n"
    );
    assert!(changes(&current, other, true).contains("- accounts.p1: vision"));
    assert_eq!(
        changes(&current, "clusters: []", true),
        "deleted workspaces/site/clusters/all\n"
    );
    refused(
        &current,
        "slurm:\n  qos:\n    top: urgent",
        &[],
        "site.yaml:3",
    );
    refused(
        &current,
        "slurm: {accounts: {p2: speech}}",
        &[],
        "there is no workspace speech",
    );
    refused(
        &current,
        "slurm: {defaultPartition: cpu}",
        &[],
        "no cluster or alias cpu",
    );
    refused(
        &as_user("op", &["operator"]),
        other,
        &[],
        "role administrator",
    );
}
