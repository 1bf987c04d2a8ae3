//! The limits on a user's queued jobs and on the size of their jobs.

use super::*;

const KIB: usize = 1 << 10;

impl Site {
    fn with_defaults(user_queued_jobs: u32, user_stored_mib: u32) -> Self {
        let mut site = Self::new();
        let command = Kind::SetSiteSettings(store::SetSiteSettings {
            settings: Some(SiteSettings {
                user_queued_jobs,
                user_stored_mib,
                ..SiteSettings::default()
            }),
            earlier_leases_expired: false,
        });
        site.w.ok(command);
        site
    }

    /// `user`: `None` for each user.
    fn limit_queue(&mut self, quota: &str, user: Option<&str>, queued_jobs: u32) {
        let limits = UserLimits {
            queued_jobs: Some(queued_jobs),
            ..UserLimits::default()
        };
        let command = Kind::UpdateQuota(store::UpdateQuota {
            quota: Some(Quota {
                name: quota.into(),
                each_user: Some(limits),
                users: user
                    .map(|user| (user.to_owned(), limits))
                    .into_iter()
                    .collect(),
                ..Quota::default()
            }),
            update_mask: mask(&[user.map_or("each_user.queued_jobs", |_| "users.queued_jobs")]),
        });
        self.w.ok(command);
    }

    /// The message of the refusal, if there is one. Also checks that the totals follow from the
    /// jobs.
    fn refusal(&mut self, command: Kind) -> Option<String> {
        let is_create = !matches!(command, Kind::RetryJob(_));
        let is_foreseen = self.w.state.may_exceed_user_limits(&command);
        let refusal = self.w.apply(command).reply.err();
        assert!(
            is_foreseen || !is_create || refusal.is_none(),
            "{refusal:?}"
        );
        self.w.check();
        refusal.map(|refusal| refusal.to_string())
    }
}

/// A job with a variable of this size.
fn wanted(id: &str, user: &str, variable_bytes: usize) -> Option<Job> {
    let mut spec = spec("c", 1, Some(1));
    spec.environment_variables.push(EnvironmentVariable {
        name: "V".into(),
        value: "x".repeat(variable_bytes),
    });
    Some(Job {
        name: world::job(id),
        uid: format!("uid-{id}"),
        user: user.into(),
        spec: Some(spec),
        ..Job::default()
    })
}

fn single(id: &str, user: &str, variable_bytes: usize, secret_bytes: usize) -> Kind {
    Kind::CreateJob(store::CreateJob {
        job: wanted(id, user, variable_bytes),
        secrets: vec![1; secret_bytes],
        request_id: id.into(),
        ..store::CreateJob::default()
    })
}

fn array(id: &str, jobs: usize, variable_bytes: usize, secret_bytes: usize) -> Kind {
    let parameter = SweepParameter {
        name: "N".into(),
        values: (0..jobs).map(|number| number.to_string()).collect(),
        ..SweepParameter::default()
    };
    Kind::CreateJobArray(store::CreateJobArray {
        job: wanted(id, "ann", variable_bytes),
        sweep: Some(ParameterSweep {
            parameters: vec![parameter],
            ..ParameterSweep::default()
        }),
        secrets: vec![1; secret_bytes],
        ..store::CreateJobArray::default()
    })
}

fn retry(id: &str) -> Kind {
    let job = Some(store::JobReference {
        name: world::job(id),
        uid: String::new(),
    });
    Kind::RetryJob(store::RetryJob { job })
}

#[test]
fn the_queued_jobs_of_one_user_block_no_other_user() {
    let mut site = Site::with_defaults(3, 0);
    assert_eq!(site.refusal(single("one", "ann", 1, 0)), None);
    let refused = site.refusal(array("many", 3, 1, 0)).unwrap();
    assert!(
        refused.contains("queued jobs of ann is 3: 1 queued, 3 more"),
        "{refused}"
    );
    assert!(
        refused.contains("operator to run `trainyard usage quota set --user ann --queued-jobs")
    );
    assert_eq!(site.refusal(array("many", 2, 1, 0)), None);
    assert!(site.refusal(single("two", "ann", 1, 0)).is_some());
    assert_eq!(
        site.refusal(single("one", "ann", 1, 0)),
        None,
        "a repeated request"
    );
    assert_eq!(site.refusal(single("other", "bob", 1, 0)), None);

    site.w.terminate("one");
    assert_eq!(site.refusal(single("two", "ann", 1, 0)), None);
    assert!(site.refusal(retry("one")).is_some());
    site.w.plan();
    assert_eq!(
        site.refusal(retry("one")),
        None,
        "running jobs do not count"
    );
}

#[test]
fn quotas_override_the_setting_and_a_workspace_adds_its_own_limit() {
    let mut site = Site::with_defaults(1, 0);
    site.limit_queue("quota", None, 2);
    site.limit_queue("quota", Some("bob"), 0);
    assert_eq!(site.refusal(array("two", 2, 1, 0)), None);
    assert!(site.refusal(single("x", "ann", 1, 0)).is_some());
    assert!(site.refusal(single("x", "bob", 1, 0)).is_some());
    site.limit_queue("quota", Some("ann"), 9);
    site.limit_queue(QUOTAS[0], None, 3);
    assert_eq!(site.refusal(single("x", "ann", 1, 0)), None);
    let refused = site.refusal(single("y", "ann", 1, 0)).unwrap();
    assert!(refused.contains("of ann in workspace w is 3") && refused.contains("set -w w --user"));
    assert_eq!(site.refusal(single("v/y", "ann", 1, 0)), None);
}

#[test]
fn scripts_count_until_their_job_ends_and_once_for_an_array() {
    let mut site = Site::with_defaults(0, 1);
    assert_eq!(site.refusal(array("many", 100, 20 * KIB, 400 * KIB)), None);
    assert_eq!(site.refusal(single("one", "ann", 1, 400 * KIB)), None);
    let refused = site.refusal(single("two", "ann", 1, 400 * KIB)).unwrap();
    assert!(
        refused.contains("is 1 MiB") && refused.contains("--stored-mib"),
        "{refused}"
    );
    assert_eq!(site.refusal(single("other", "bob", 1, 400 * KIB)), None);
    site.w.terminate("one");
    assert_eq!(site.refusal(single("two", "ann", 1, 400 * KIB)), None);
}

#[test]
fn finished_jobs_count_only_if_they_are_large() {
    let mut site = Site::with_defaults(0, 1);
    for number in 0..200 {
        let id = format!("small{number}");
        site.w.ok(single(&id, "ann", 7 * KIB, 0));
        site.w.terminate(&id);
    }
    for number in 0..5 {
        let id = format!("large{number}");
        assert_eq!(site.refusal(single(&id, "ann", 200 * KIB, 0)), None);
        site.w.terminate(&id);
    }
    assert!(site.refusal(single("more", "ann", 200 * KIB, 0)).is_some());
    assert_eq!(site.refusal(retry("large0")), None);
    site.w.delete(&world::job("large1")).unwrap();
    assert_eq!(site.refusal(single("more", "ann", 200 * KIB, 0)), None);
}
