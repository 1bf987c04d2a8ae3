//! What the clients of a random history ask for: resources with something of everything in them.

use trainyard_builders::custom_toolkit;

use super::*;

pub(super) fn scale(c: u8, d: u8) -> ScaleSettings {
    if c.is_multiple_of(3) {
        ScaleSettings {
            auto_scale: Some(AutoScaleSettings {
                minimum_node_count: u32::from(d % 2),
                maximum_node_count: u32::from(d % 4),
                initial_node_count: u32::from(d % 3),
                ..Default::default()
            }),
            ..Default::default()
        }
    } else {
        ScaleSettings {
            manual: Some(ManualScaleSettings {
                target_node_count: u32::from(c % 4),
                node_deallocation_option: i32::from(d % 4),
                ..Default::default()
            }),
            ..Default::default()
        }
    }
}

/// Shares a cluster of the first workspace with the second, or stops that.
pub(super) fn share(s: &Step) -> store::ShareCluster {
    let guest = |is_named: bool| is_named.then(|| workspace(0)).into_iter().collect();
    store::ShareCluster {
        name: cluster(s.a, s.b),
        add: guest(!s.c.is_multiple_of(4)),
        remove: guest(s.c.is_multiple_of(4) || s.c == 1),
    }
}

pub(super) fn mounts(relative: &str) -> MountVolumes {
    MountVolumes {
        file_servers: vec![FileServerReference {
            file_server: Some(ResourceId {
                id: "f0".to_owned(),
            }),
            relative_mount_path: relative.to_owned(),
            ..FileServerReference::default()
        }],
        ..MountVolumes::default()
    }
}

pub(super) fn new_cluster(s: &Step, uid: String) -> Cluster {
    Cluster {
        name: cluster(s.a, s.b),
        uid,
        vm_size: match s.d % 8 {
            0 => "k0".to_owned(),
            1 => "ALIAS_1".to_owned(),
            _ => String::new(),
        },
        vm_priority: i32::from(s.b % 3),
        scale_settings: Some(scale(s.c, s.d)),
        node_setup: (s.d.is_multiple_of(3)).then(|| NodeSetup {
            setup_task: Some(SetupTask {
                command_line: "true".to_owned(),
                std_out_err_path_prefix: "/logs".to_owned(),
                ..SetupTask::default()
            }),
            mount_volumes: (s.d.is_multiple_of(2)).then(|| mounts("m")),
            ..NodeSetup::default()
        }),
        scheduling_policy: (s.c % 4 == 3).then(|| SchedulingPolicy {
            order: i32::from(s.a % 5),
            backfill_depth: Some(u32::from(s.b % 4)),
            max_set_back: (s.b % 3 == 1).then(Duration::default),
            preemption: Some(PreemptionSettings {
                by_priority: true,
                minimum_run_time: Some(Duration::default()),
                ..Default::default()
            }),
            ..SchedulingPolicy::default()
        }),
        job_limits: (s.c % 8 == 5).then(|| JobLimits {
            default_time: Some(Duration {
                seconds: 600,
                nanos: 0,
            }),
            cpus_per_gpu: 1,
            ..JobLimits::default()
        }),
        idle_gpu_policy: (s.d % 4 != 1).then(|| IdleGpuPolicy {
            timeout: Some(Duration {
                seconds: 2,
                nanos: 0,
            }),
            dry_run: s.d % 4 == 2,
            ..IdleGpuPolicy::default()
        }),
        user_account_settings: (s.d == 99).then(|| UserAccountSettings {
            admin_user_name: "bob".to_owned(),
            ..UserAccountSettings::default()
        }),
        ..Cluster::default()
    }
}

pub(super) fn new_server(s: &Step, uid: String) -> FileServer {
    FileServer {
        name: server(s.a, s.b),
        uid,
        kind: Some(if s.c.is_multiple_of(4) {
            file_server::Kind::External(ExternalFileServer {
                address: "filer".to_owned(),
                export: "/data".to_owned(),
                ..ExternalFileServer::default()
            })
        } else {
            file_server::Kind::Managed(ManagedFileServer {
                node: if s.c.is_multiple_of(2) {
                    node(s.d)
                } else {
                    String::new()
                },
                ..ManagedFileServer::default()
            })
        }),
        ..FileServer::default()
    }
}

/// Some jobs have a second shape, exact memory or a begin time.
pub(super) fn spec(s: &Step, now: &Timestamp) -> JobSpec {
    let mut spec = fixed_spec(s);
    if s.a % 5 == 1 && spec.torchrun_settings.is_none() {
        let halved = |part: ResourcesPerNode| ResourcesPerNode {
            gpus: part.gpus.map(|gpus| gpus.div_ceil(2)),
            ..part
        };
        let shape = |node_count, resources_per_node| JobShape {
            node_count,
            resources_per_node,
            task_count: 0,
            ..Default::default()
        };
        spec.shapes = vec![
            shape(spec.node_count, None),
            shape(spec.node_count + 1, spec.resources_per_node.map(halved)),
        ];
        spec.shapes.rotate_left(usize::from(s.b % 2));
    }
    if let Some(part) = spec.resources_per_node.as_mut().filter(|_| s.a % 7 == 1) {
        trainyard_shared::job::memory::set_mib(part, u32::from(s.b % 3) * 1_000);
    }
    if s.a % 7 == 2 {
        spec.constraints.get_or_insert_default().begin_time = Some(Timestamp {
            seconds: now.seconds + i64::from(s.b),
            nanos: 0,
        });
    }
    spec
}

fn fixed_spec(s: &Step) -> JobSpec {
    JobSpec {
        cluster: Some(ResourceId {
            id: cluster_id(s.c).to_owned(),
        }),
        clusters: (s.d % 11 < 3)
            .then(|| {
                [s.b, s.c].map(|n| ResourceId {
                    id: cluster_id(n).to_owned(),
                })
            })
            .into_iter()
            .flatten()
            .collect(),
        notifications: super::notifications::of_job(s),
        display_name: ["", "a", "a", "b"][usize::from(s.c / 4 % 4)].to_owned(),
        singleton: s.c / 4 % 4 > 1,
        node_selector: (s.d % 13 < 3).then(|| {
            Box::new(NodeSelector {
                labels: (s.b % 2 == 1)
                    .then(|| "fast".to_owned())
                    .into_iter()
                    .collect(),
                exclude_nodes: vec![node(s.c)],
                ..NodeSelector::default()
            })
        }),
        node_count: u32::from(s.d % 7 / 2).max(1),
        scheduling_priority: i32::from(s.c % 4),
        std_out_err_path_prefix: "/logs".to_owned(),
        custom_toolkit_settings: (!s.c.is_multiple_of(3)).then(|| custom_toolkit("true")),
        // Some continue without lost nodes.
        torchrun_settings: (s.c.is_multiple_of(3)).then(|| {
            Box::new(TorchrunSettings {
                min_nodes: u32::from(s.d % 3),
                ..TorchrunSettings::default()
            })
        }),
        mount_volumes: (s.c > 230).then(|| mounts("d")),
        resources_per_node: (s.d.is_multiple_of(2)).then(|| ResourcesPerNode {
            gpus: Some(u32::from(s.c % 4)),
            gpu_memory_gb: if !s.c.is_multiple_of(4) && s.d % 10 == 4 {
                40
            } else {
                0
            },
            ..Default::default()
        }),
        constraints: (s.d.is_multiple_of(3)).then(|| {
            Box::new(JobConstraints {
                max_retry_count: u32::from(s.c % 3),
                no_requeue: s.b % 4 == 1,
                trial: s.b % 4 == 2,
                ..JobConstraints::default()
            })
        }),
        depends_on: (s.d > 200)
            .then(|| JobDependency {
                job: Some(ResourceId {
                    id: format!("j{}", s.c % 5),
                }),
                condition: i32::from(s.b % 5),
                array: s.d > 250,
                ..Default::default()
            })
            .into_iter()
            .collect(),
        ..JobSpec::default()
    }
}

/// Invitations, single sign-ons and links.
fn signing_in(s: &Step, now: &Timestamp, user: String, grant: RoleGrant) -> Kind {
    let expire_time = Some(Timestamp {
        seconds: now.seconds + i64::from(s.d) * 100 - 500,
        nanos: 0,
    });
    let identity = Some(trainyard_proto::v1::OidcIdentity {
        issuer: "https://id.example".into(),
        subject: (s.c % 3).to_string(),
    });
    let id = format!("p{}", s.b % 6);
    match s.a % 8 {
        0 | 1 => Kind::CreateInvitation(store::CreateInvitation {
            permit: Some(store::LoginPermit {
                id,
                user,
                hash: vec![1],
                expire_time,
                ..store::LoginPermit::default()
            }),
            grants: vec![grant; usize::from(s.c % 2)],
            ..store::CreateInvitation::default()
        }),
        2 => Kind::DeleteInvitations(store::Delete {
            name: user,
            ..store::Delete::default()
        }),
        3 => Kind::LinkUser(store::LinkUser {
            user,
            identity: identity.filter(|_| !s.c.is_multiple_of(4)),
        }),
        kind => Kind::Login(store::Login {
            id,
            hash: vec![1],
            account: (kind > 5).then(|| store::ProviderAccount {
                identity,
                username: format!("u{}", s.b % 3),
                groups: vec![format!("g{}", s.c % 2)],
                expire_time,
                may_link: kind == 7,
                is_reserved: false,
            }),
            token: Some(Token {
                name: format!("{user}/tokens/t{}", s.c % 4),
                expire_time,
                single_sign_on: kind > 5,
                ..Token::default()
            }),
            token_hash: vec![s.d],
        }),
    }
}

/// Users and their tokens, and hosts that join.
pub(super) fn people(s: &Step, now: Timestamp, request_id: String) -> Kind {
    let name = format!("users/u{}", s.b % 3);
    let token = format!("{name}/tokens/t{}", s.c % 4);
    let delete = |name: String| store::Delete {
        name,
        ..store::Delete::default()
    };
    let grant = RoleGrant {
        role: i32::from(s.c % 7),
        workspace: if s.d.is_multiple_of(3) {
            workspace(s.d)
        } else {
            String::new()
        },
    };
    match s.a % 22 {
        _ if s.a % 22 < 16 && s.d % 4 == 3 => signing_in(s, &now, name, grant),
        16.. => joining(s, &now),
        0..3 => Kind::CreateUser(store::CreateUser {
            user: Some(User {
                name,
                grants: (s.d.is_multiple_of(2))
                    .then_some(grant)
                    .into_iter()
                    .collect(),
                ..User::default()
            }),
            request_id,
        }),
        3 if s.d % 4 == 1 => Kind::SuspendUser(SuspendUserRequest { name }),
        3 if s.d % 4 == 3 => Kind::ResumeUser(ResumeUserRequest { name }),
        3 => Kind::UpdateUser(store::UpdateUser {
            user: Some(User {
                name,
                description: format!("number {}", s.c),
                ..User::default()
            }),
            update_mask: mask(&["description"]),
        }),
        4 => Kind::DeleteUser(delete(name)),
        5 | 6 => Kind::CreateToken(store::CreateToken {
            token: Some(store::ApiToken {
                token: Some(Token {
                    name: token,
                    expire_time: Some(Timestamp {
                        seconds: now.seconds + i64::from(s.d),
                        nanos: 0,
                    }),
                    ..Token::default()
                }),
                hash: vec![s.d],
                ..Default::default()
            }),
            by_user: s.d.is_multiple_of(2),
        }),
        7..12 => Kind::ChangeRole(store::ChangeRole {
            user: name,
            grant: Some(grant),
            revoke: s.a.is_multiple_of(2),
        }),
        12 => Kind::EnforceRoles(store::EnforceRoles {
            administrators: (s.d.is_multiple_of(2))
                .then_some(name)
                .into_iter()
                .collect(),
            off: s.c.is_multiple_of(4),
        }),
        13 => Kind::TakeAudit(store::TakeAudit {
            used_tokens: Vec::new(),
            records: vec![AuditRecord::default(); usize::from(s.c % 3)],
        }),
        14 => Kind::DropAudit(store::DropAudit {
            through: u64::from(s.c),
        }),
        _ if s.c.is_multiple_of(2) => Kind::EndSession(store::EndSession {
            token: token.to_string(),
            expiry_nanos: i64::from(s.d) << 55,
        }),
        _ => Kind::DeleteToken(delete(token)),
    }
}

fn joining(s: &Step, now: &Timestamp) -> Kind {
    let name = format!("joinTokens/t{}", s.b % 3);
    let later = |seconds| Timestamp {
        seconds: now.seconds + i64::from(seconds),
        nanos: 0,
    };
    let authority = |id: u8| {
        Some(store::KeptAuthority {
            authority: Some(trainyard_proto::v1::Authority {
                id: id.to_string(),
                ..trainyard_proto::v1::Authority::default()
            }),
            ..store::KeptAuthority::default()
        })
    };
    match s.c % 8 {
        7 => Kind::ReplaceAuthority(store::ReplaceAuthority {
            old: authority(s.d % 3),
            new: authority(s.b % 3),
        }),
        6 => Kind::RemoveAuthority(store::RemoveAuthority {
            stays: (s.d % 3).to_string(),
        }),
        5 => Kind::RevokeCertificate(store::RevokeCertificate { name }),
        0 | 1 => Kind::CreateJoinToken(store::CreateJoinToken {
            token: Some(store::KeptJoinToken {
                token: Some(JoinToken {
                    name,
                    kind: i32::from(s.d % 3),
                    uses: u32::from(s.d % 4),
                    expire_time: Some(later(s.d)),
                    ..JoinToken::default()
                }),
                hash: vec![1],
                ..store::KeptJoinToken::default()
            }),
        }),
        2 => Kind::DeleteJoinToken(store::Delete {
            name,
            ..store::Delete::default()
        }),
        _ => Kind::IssueCertificate(store::IssueCertificate {
            certificate: Some(Certificate {
                name: format!("{}/{}", ["node", "member"][usize::from(s.d % 2)], s.d % 5),
                expire_time: Some(later(s.b)),
                ..Certificate::default()
            }),
            join_token: if s.d < 50 { String::new() } else { name },
            token_hash: vec![1],
            key_hash: vec![s.d % 7],
            expired: None,
        }),
    }
}

impl Chaos {
    /// One of the jobs in this state, or any name.
    fn job_in(&self, state: ExecutionState, s: &Step) -> String {
        let jobs = self.jobs().into_iter();
        let mut jobs = jobs.filter(|j| j.execution_state() == state);
        jobs.nth(usize::from(s.a % 4))
            .map_or_else(|| job(s.a, s.b), |j| j.name)
    }

    /// Now and then another job is meant.
    pub(super) fn retry(&self, s: &Step, uid: String) -> store::RetryJob {
        let reference = store::JobReference {
            name: self.job_in(ExecutionState::Failed, s),
            uid: if s.d == 7 { uid } else { String::new() },
        };
        store::RetryJob {
            job: Some(reference),
        }
    }

    /// Any action for one job or for all jobs of its experiment.
    pub(super) fn change_many(&self, s: &Step) -> store::ChangeJobs {
        let one = self.job_in(ExecutionState::Running, s);
        let (experiment, _) = one.rsplit_once("/jobs/").unwrap();
        let names = self.jobs().into_iter().map(|job| job.name);
        let chosen = names.filter(|name| s.a.is_multiple_of(2) || *name == one);
        let prefix = format!("{experiment}/jobs/");
        let is_update = i32::from(s.d % 9) == i32::from(JobAction::Update);
        let JobSpec {
            depends_on,
            singleton,
            ..
        } = fixed_spec(s);
        let request = RequestChange {
            dependencies: (s.b % 2 == 1).then_some(DependencyList {
                depends_on,
                singleton,
            }),
            exclude_nodes: Some(NodeList {
                names: vec![node(s.b)],
            }),
            memory_mib: (s.b % 5 == 1).then_some(u32::from(s.a % 3)),
            node_count: (s.b % 5 == 2).then_some(2),
            ..Default::default()
        };
        store::ChangeJobs {
            secrets: Vec::new(),
            experiment: experiment.to_owned(),
            job_ids: chosen
                .filter_map(|name| Some(name.strip_prefix(&prefix)?.to_owned()))
                .collect(),
            revision: self.state.index().saturating_sub(u64::from(s.b % 3)),
            change: Some(JobChange {
                action: i32::from(s.d % 9),
                max_wall_clock_time: matches!(s.d % 9, 3 | 4).then_some(Duration {
                    seconds: i64::from(s.b) * 10,
                    nanos: 0,
                }),
                signal: "SIGUSR1".to_owned(),
                begin_time: (is_update && s.c % 4 == 1).then(|| self.after(s.a.into())),
                max_running_jobs: (is_update && s.c % 4 == 2).then_some(u32::from(s.a % 3)),
                request: (is_update && s.c % 4 == 3).then(|| Box::new(request)),
                ..JobChange::default()
            }),
        }
    }

    pub(super) fn change(&self, s: &Step) -> store::UpdateJob {
        store::UpdateJob {
            job: Some(Job {
                name: self.job_in(ExecutionState::Queued, s),
                held: s.b.is_multiple_of(2),
                spec: Some(spec(s, &self.after(0))),
                ..Job::default()
            }),
            update_mask: mask(match s.d % 6 {
                0 => &["held"],
                1 => &["spec.cluster", "spec.clusters"],
                2 => &["spec.scheduling_priority", "spec.constraints"],
                3 => &["held", "spec.cluster", "spec.scheduling_priority"],
                4 => &[],
                _ => &["spec.node_count"],
            }),
        }
    }
}

/// A command that carries nothing.
pub(super) fn hollow(n: u8) -> Kind {
    match n % 19 {
        0 => Kind::CreateWorkspace(store::CreateWorkspace::default()),
        1 => Kind::CreateCluster(store::CreateCluster::default()),
        2 => Kind::CreateJob(store::CreateJob::default()),
        3 => Kind::CreateJobArray(store::CreateJobArray::default()),
        4 => Kind::RegisterNode(store::RegisterNode::default()),
        5 => Kind::ReportAttempts(store::ReportAttempts::default()),
        6 => Kind::ApplyPlan(store::ApplyPlan::default()),
        7 => Kind::UpdateQuota(store::UpdateQuota::default()),
        8 => Kind::SetPower(store::SetPower::default()),
        9 => Kind::RetryNode(store::RetryNode::default()),
        10 => Kind::DropUsage(store::DropUsage::default()),
        11 => Kind::Sweep(store::Sweep::default()),
        12 => Kind::UpdateCluster(store::UpdateCluster::default()),
        13 => Kind::CreateUser(store::CreateUser::default()),
        14 => Kind::CreateToken(store::CreateToken::default()),
        15 => Kind::UpdateJob(store::UpdateJob::default()),
        16 => Kind::RetryJob(store::RetryJob::default()),
        18 => Kind::CreateJobSet(store::CreateJobSet::default()),
        _ => Kind::CreateNodeClass(store::CreateNodeClass::default()),
    }
}
