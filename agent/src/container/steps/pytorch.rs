//! The variables by which PyTorch finds its ranks. On sites with pyxis, a hook of enroot sets them
//! for NVIDIA's PyTorch images, and scripts rely on that. Pure.

use trainyard_shared::names::host_list;

use crate::layout::environment::Environment;

/// The first and the number of the ports from which the job's number selects one.
const PORTS: (u32, u32) = (49_152, 16_384);

/// The variables for a task of a step that neither the image nor the caller has set.
pub(super) fn variables(image: &Environment, caller: &Environment) -> Environment {
    let slurm = |name: &str| caller.get(&format!("SLURM_{name}")).cloned();
    // A batch script gets none, because its steps would inherit its rank.
    let Some(nodes) = slurm("STEP_NODELIST").filter(|_| image.contains_key("PYTORCH_VERSION"))
    else {
        return Environment::new();
    };
    let first = host_list::expand(&nodes)
        .ok()
        .and_then(|it| it.into_iter().next());
    let job = slurm("JOB_ID").and_then(|it| it.parse::<u32>().ok());
    let all = [
        ("RANK", slurm("PROCID")),
        ("LOCAL_RANK", slurm("LOCALID")),
        ("WORLD_SIZE", slurm("NTASKS")),
        ("MASTER_ADDR", first),
        (
            "MASTER_PORT",
            job.map(|it| (PORTS.0 + it % PORTS.1).to_string()),
        ),
    ];
    all.into_iter()
        .filter(|(name, _)| !image.contains_key(*name) && !caller.contains_key(*name))
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Environment {
        let pairs = text.split(' ').filter_map(|it| it.split_once('='));
        pairs.map(|(a, b)| (a.to_owned(), b.to_owned())).collect()
    }

    #[test]
    fn the_tasks_of_a_step_in_a_pytorch_image_get_their_ranks() {
        let script = "SLURM_JOB_ID=16385 SLURM_PROCID=3 SLURM_LOCALID=1 SLURM_NTASKS=4";
        let step = format!("{script} SLURM_STEP_NODELIST=n2,n1");
        let ranks = "RANK=3 LOCAL_RANK=1 WORLD_SIZE=4 MASTER_ADDR=n2";
        for (image, caller, expected) in [
            (
                "PYTORCH_VERSION=2",
                step.clone(),
                format!("{ranks} MASTER_PORT=49153"),
            ),
            (
                "PYTORCH_VERSION=2",
                format!("{step} MASTER_PORT=1"),
                ranks.to_owned(),
            ),
            ("PYTORCH_VERSION=2", script.to_owned(), String::new()),
            ("", step.clone(), String::new()),
        ] {
            assert_eq!(variables(&parse(image), &parse(&caller)), parse(&expected));
        }
    }
}
