//! The steps of an attempt that the node's administrator configures: required mounts, prolog and
//! epilog. See [`crate::node::hooks`].

use trainyard_shared::text::duration;

use std::time::{Duration, Instant};

use super::Runner;
use super::timing::limit_s;
use crate::attempt::interrupt::{Step, interruptible, took};
use crate::attempt::problem::Problem;
use crate::layout::Layout;
use crate::layout::environment::{Environment, visible_devices};
use crate::node::hooks;

impl Runner {
    /// Checks that the node may start an attempt, and runs the prolog.
    pub(super) async fn admit(&mut self, layout: &Layout) -> Step<()> {
        // Old data: a record can lack the admission.
        if self.progress.admitted || self.progress.prepared {
            return Ok(());
        }
        if let Some(blocking_reason) =
            interruptible(&mut self.goal, hooks::blocking_reason(&self.host)).await?
        {
            let error = format!("{blocking_reason}.");
            return Err(Problem::node(&self.assignment, "the job was not started", &error).into());
        }
        if self.host.hooks.config().programs().next().is_some() {
            self.run_prolog(layout).await?;
            self.progress.admitted = true;
            self.store();
        }
        // Stored with the next step.
        self.progress.admitted = true;
        Ok(())
    }

    async fn run_prolog(&mut self, layout: &Layout) -> Step<()> {
        let (started, variables) = (Instant::now(), self.hook_variables(layout));
        hooks::register(&self.host, &self.key, &self.assignment.job, &variables)
            .map_err(|error| Problem::node(&self.assignment, "the job's hook record", &error))?;
        if !self.host.hooks.config().prolog.is_empty() {
            self.log.line("prolog: started");
        }
        // The job must not be ended for its time limit because of the node's prolog.
        let spec = self.assignment.spec.as_ref();
        let limit_s = limit_s(spec.and_then(|spec| spec.constraints.as_deref()));
        let most = Duration::from_millis(limit_s.unsigned_abs().saturating_mul(900));
        let running = tokio::time::timeout(most, hooks::prolog(&self.host, &self.key));
        let Ok(outcome) = interruptible(&mut self.goal, running).await? else {
            let message = format!(
                "the node's prolog did not finish within the job's time limit of {}; see the agent's log, or raise the limit.",
                duration::length(limit_s.unsigned_abs())
            );
            return Err(Problem::launch(&self.assignment, message).into());
        };
        match outcome {
            None => {}
            Some(Ok(())) => self
                .log
                .line(&format!("prolog: succeeded in {}", took(started))),
            Some(Err(failure)) => {
                let error = format!("{failure}; see the agent's log.");
                return Err(Problem::node(&self.assignment, "the prolog failed", &error).into());
            }
        }
        Ok(())
    }

    /// Runs the epilog. Its failure does not change the attempt's result.
    pub(super) async fn run_epilog(&mut self) {
        let started = Instant::now();
        let line = match hooks::epilog(&self.host, &self.key).await {
            None => return,
            Some(Ok(())) => format!("epilog: succeeded in {}", took(started)),
            Some(Err(failure)) => format!("epilog: {failure}; this does not affect the job"),
        };
        self.log.line(&line);
    }

    /// Only names and numbers that the schedulers or the node have checked: hooks run as root.
    fn hook_variables(&self, layout: &Layout) -> Environment {
        let (assignment, account) = (&self.assignment, &layout.user);
        let variables = [
            ("TRAINYARD_JOB", assignment.job.clone()),
            ("TRAINYARD_JOB_UUID", assignment.uid.clone()),
            ("TRAINYARD_ATTEMPT", assignment.attempt.to_string()),
            ("TRAINYARD_NODE", self.host.node.clone()),
            ("TRAINYARD_USER", assignment.user.clone()),
            ("TRAINYARD_ACCOUNT", account.name.clone()),
            ("TRAINYARD_ACCOUNT_UID", account.credentials.uid.to_string()),
            (
                "TRAINYARD_GPUS",
                visible_devices(super::gpus::held(assignment)),
            ),
        ];
        variables
            .map(|(name, value)| (name.to_owned(), value))
            .into()
    }
}
