//! Validates the idle-GPU policy of a cluster.

use trainyard_proto::v1::IdleGpuPolicy;

use super::checks::Checker;
use crate::names::{JobName, UserName, WorkspaceName};
use crate::text::duration;

const MAX_EXEMPTIONS: usize = 256;
const YEAR_S: i64 = 365 * 86_400;

pub(super) fn check(c: &mut Checker, policy: &IdleGpuPolicy) {
    let warning = policy.warning.filter(|it| *it != Default::default());
    for (key, time, least) in [("timeout", policy.timeout, 2), ("warning", warning, 1)] {
        if time.is_some_and(|it| it.nanos != 0 || !(least..=YEAR_S).contains(&it.seconds)) {
            let message = format!(
                "must be a whole number of seconds between {least}s and one year, such as 1h"
            );
            c.wrong(key, message);
        }
    }
    if let (Some(warning), Some(timeout)) = (&policy.warning, &policy.timeout)
        && warning.seconds >= timeout.seconds
    {
        let (warning, timeout) = (duration::exact(warning), duration::exact(timeout));
        let message = format!(
            "the warning after {warning} must come before the timeout of {timeout}; change both together"
        );
        c.wrong("warning", message);
    }
    if policy.exemptions.len() > MAX_EXEMPTIONS {
        let message = format!(
            "has more than {MAX_EXEMPTIONS} entries; exempt a user or a workspace instead of single jobs"
        );
        return c.wrong("exemptions", message);
    }
    c.each("exemptions", &policy.exemptions, |c, exemption| {
        let name = exemption.name.as_str();
        if name.parse::<JobName>().is_err()
            && name.parse::<UserName>().is_err()
            && name.parse::<WorkspaceName>().is_err()
        {
            let message =
                "must be the resource name of a job, a user or a workspace, such as users/alice";
            c.wrong("name", message);
        }
        c.identifier("uid", &exemption.uid, 64);
    });
}
