//! Records where the output directories of a job's dependencies are. The job then finds them even
//! if those jobs are deleted, or their names are used again.

use std::collections::BTreeMap;

use trainyard_proto::v1::{Job, JobDependency, JobInput, ResourceId};
use trainyard_shared::job::accessors::array_of;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::set;
use trainyard_shared::job::storage::{NONE, OUTPUT, directory, expanded};
use trainyard_shared::names::{ids, last_segment};

use crate::model::job::dependency_id as id_of;
use crate::model::levels::Feature;
use crate::rules::job_names::without_number;
use crate::state::State;

impl State {
    /// The inputs of a new job, from its dependencies as they were written and with full names.
    pub(super) fn inputs_of(
        &self,
        written: &[JobDependency],
        resolved: &[JobDependency],
    ) -> Vec<JobInput> {
        if !self.level.has(Feature::CONTINUATION) {
            return Vec::new();
        }
        let found = written.iter().zip(resolved).filter_map(|(written, full)| {
            let mut input = self.input(full)?;
            if !id_of(written).contains('/') {
                id_of(written).clone_into(&mut input.name);
            }
            Some(input)
        });
        let mut inputs: Vec<JobInput> = found.collect();
        let mut uses: BTreeMap<String, u32> = BTreeMap::new();
        for input in &inputs {
            *uses.entry(input.name.clone()).or_default() += 1;
        }
        // Neither keeps a name that two have, so that a job never reads the wrong one.
        for input in (inputs.iter_mut()).filter(|it| uses.get(&it.name) > Some(&1)) {
            let ids = ids(&input.job);
            input.name = Vec::from_iter(ids.split('/').skip(1)).join(".");
        }
        inputs
    }

    /// `None` if the dependency has no `$TRAINYARD_OUTPUT`.
    fn input(&self, dependency: &JobDependency) -> Option<JobInput> {
        let name = id_of(dependency);
        let mut of_set = self
            .indexes
            .sets
            .jobs(name)
            .filter_map(|name| self.jobs.lean(name));
        let with_output =
            of_set.find(|job| dependency.array && directory(&expanded(job), OUTPUT).is_some());
        let job = with_output.or_else(|| self.job_or_member(name))?;
        let (spec, real) = (job.spec.as_ref()?, expanded(&job));
        let output = directory(&real, OUTPUT)?;
        let is_on_storage = spec.output_storage != NONE && directory(spec, OUTPUT).is_none();
        let mut input = JobInput {
            name: last_segment(without_number(name, &job)).to_owned(),
            job: name.to_owned(),
            path_suffix: output.path_suffix.clone(),
            ..JobInput::default()
        };
        if is_on_storage {
            input.storage.clone_from(&spec.output_storage);
        } else {
            input.path_prefix.clone_from(&output.path_prefix);
        }
        match (job.array.as_ref()).filter(|array| job.name != name && array.set.is_empty()) {
            Some(array) => (input.uid, input.array_size) = (array.uid.clone(), array.size),
            None => {
                input.uid.clone_from(&job.uid);
                output_segment(&job).clone_into(&mut input.path_segment);
            }
        }
        Some(input)
    }

    /// Whether the job or set `name` is that of `job`, or has not started and depends on `job`.
    fn comes_after(&self, name: &str, job: &Job) -> bool {
        let is_own = |name: &str| name == job.name || set::name(job) == Some(name);
        let Some(later) = self.job_or_member(name) else {
            return false;
        };
        let mut dependencies = later.spec.iter().flat_map(|spec| &spec.depends_on);
        set::name(&later).is_some_and(is_own)
            || later.attempts.is_empty()
                && dependencies.any(|it| is_own(id_of(it)) || array_of(job) == Some(id_of(it)))
    }

    /// For a retry: a dependency that was continued is replaced by the job that has its files now.
    /// Returns the inputs. A job that has not started also takes those of a dependency that was
    /// deleted and created again.
    pub(super) fn rebind_dependencies(
        &self,
        job: &Job,
        dependencies: &mut [JobDependency],
    ) -> Vec<JobInput> {
        let has_successors = self.level.has(Feature::SUCCESSORS);
        let mut inputs = job.inputs.clone();
        for dependency in dependencies {
            let input = inputs.iter_mut().find(|it| it.job == id_of(dependency));
            let later = match self.jobs.lean(id_of(dependency)) {
                Some(on) => self.continued_by(&on),
                None => (input.iter())
                    .find_map(|input| self.newest_with_files(&input.path_segment))
                    .filter(|last| last.sequence > job.sequence || has_successors)
                    .map(|last| last.name.clone())
                    .or_else(|| {
                        self.current_name(id_of(dependency))
                            .filter(|_| has_successors)
                    }),
            };
            let of_set = |later: &String| self.indexes.sets.of(later).filter(|_| dependency.array);
            let later = later.map(|later| of_set(&later).map_or(later, str::to_owned));
            // A job may depend on the job that it continues.
            let later = later.filter(|later| {
                *later != job.name && !(has_successors && self.comes_after(later, job))
            });
            let is_rebound = later.is_some() || job.attempts.is_empty();
            if let Some(id) = later {
                dependency.job = Some(ResourceId { id });
            }
            if let Some((input, current)) = input.zip(self.input(dependency)).filter(|_| is_rebound)
            {
                let name = std::mem::take(&mut input.name);
                *input = JobInput { name, ..current };
            }
        }
        inputs
    }
}
