//! What users write to ask for GPUs, memory and nodes, in a flag or in the short key of a job file.

use trainyard_proto::v1::JobSpec;

use crate::text::size;

/// Text by which a command shows that it uses the job's other nodes itself.
const USES_OTHER_NODES: [&str; 12] = [
    "trainyard-run",
    "mpirun",
    "mpiexec",
    "horovodrun",
    "deepspeed",
    "ssh ",
    "pdsh",
    "TRAINYARD_NODES",
    "TRAINYARD_ADDRESSES",
    "_HOST_LIST",
    "_NODE_LIST",
    "_HOST_FILE",
];

/// The value of `--gpus`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gpus {
    /// One model, or several with commas between them.
    pub model: Option<String>,
    /// `None`: whole nodes.
    pub count: Option<u32>,
}

/// Parses `2`, `H100:2`, SkyPilot's `H100` for one GPU, Slurm's `gpu:2` and `gpu:h100:2`, and
/// Docker's `all`.
pub fn gpus(text: &str) -> Result<Gpus, String> {
    const FORM: &str = "expected a number of GPUs, or MODEL:COUNT such as H100:2";
    let text = text.strip_prefix("gpu:").unwrap_or(text);
    let is_number = |text: &str| !text.contains(|c: char| c.is_ascii_alphabetic());
    let (model, count) = match text.split_once(':') {
        Some((model, _)) if is_number(model) => return Err(FORM.to_owned()),
        Some((model, count)) => (Some(model), count),
        None if text.starts_with(char::is_alphabetic) && text.contains(char::is_numeric) => {
            (Some(text), "1")
        }
        None => (None, text),
    };
    let count = match count {
        "all" => None,
        count => Some(count.parse().map_err(|_| FORM)?),
    };
    let model = model.map(str::to_owned);
    Ok(Gpus { model, count })
}

/// The value of `--memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// Of 10^9 bytes.
    Gigabytes(u32),
    /// 0 means all.
    Mib(u32),
}

/// Parses a size with a unit. A plain number is refused, because it means megabytes in Slurm, bytes
/// in Docker and gigabytes in `memoryGB`.
pub fn memory(text: &str) -> Result<Memory, String> {
    let lower = text.trim().to_ascii_lowercase();
    if lower == "all" {
        return Ok(Memory::Mib(0));
    }
    if let Some(Ok(mib @ 1..)) = lower
        .strip_suffix("mib")
        .map(|number| number.trim().parse::<u32>())
    {
        return Ok(Memory::Mib(mib));
    }
    // A GiB is more than a gigabyte, so it is requested exactly.
    if ["gi", "gib", "ti", "tib"]
        .iter()
        .any(|unit| lower.ends_with(unit))
        && let Ok(Ok(mib @ 1..)) =
            size::parse(text).map(|bytes| u32::try_from(bytes.div_ceil(1 << 20)))
    {
        return Ok(Memory::Mib(mib));
    }
    match text.trim().parse::<f64>() {
        Ok(number) if number > 0.0 => {
            Err(format!("the size needs a unit; write {text}M or {text}G"))
        }
        _ => size::parse_gigabytes(text)
            .map(Memory::Gigabytes)
            .map_err(|error| error.to_string()),
    }
}

/// A job that reserves CPUs or memory shares its nodes, so it needs a number of GPUs. As in Slurm,
/// the default is none. Returns whether the job got that default, or `None` if it wants GPUs
/// without a number.
pub fn share_nodes(spec: &mut JobSpec, names_gpus: bool) -> Option<bool> {
    let selector = spec.node_selector.as_ref();
    let names_model = selector.is_some_and(|it| !it.gpu_models.is_empty());
    let part = spec.resources_per_node.get_or_insert_default();
    if part.gpus.is_some() {
        return Some(false);
    }
    if names_gpus || names_model || part.gpu_memory_gb > 0 {
        return None;
    }
    part.gpus = Some(0);
    Some(true)
}

/// Whether the job holds several nodes, but its command starts on only one.
#[must_use]
pub fn uses_first_node_only(spec: &JobSpec) -> bool {
    spec.custom_toolkit_settings.iter().any(|settings| {
        let line = format!("{} {}", settings.command_line, spec.arguments.join(" "));
        let uses_others = USES_OTHER_NODES.iter().any(|sign| line.contains(sign));
        spec.node_count > 1 && !settings.each_node && !uses_others
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_needs_a_unit() {
        assert_eq!(memory("16000M"), Ok(Memory::Gigabytes(16)));
        assert_eq!(memory("16000MiB"), Ok(Memory::Mib(16_000)));
        assert_eq!(memory("1.5GiB"), Ok(Memory::Mib(1536)));
        assert_eq!(memory("0MiB"), Ok(Memory::Gigabytes(0)));
        assert!(memory("16000").unwrap_err().contains("16000M or 16000G"));
    }

    #[test]
    fn gpus_are_read_as_other_schedulers_write_them() {
        for (text, model, count) in [
            ("2", None, Some(2)),
            ("0", None, Some(0)),
            ("H100:2", Some("H100"), Some(2)),
            ("A100-80GB", Some("A100-80GB"), Some(1)),
            ("gpu:2", None, Some(2)),
            ("gpu:h100:4", Some("h100"), Some(4)),
            ("all", None, None),
        ] {
            let model = model.map(str::to_owned);
            assert_eq!(gpus(text), Ok(Gpus { model, count }), "{text}");
        }
        for text in ["", "two", "2:H100", ":2", "H100:", "0.5", "2x", "-1"] {
            assert!(gpus(text).is_err(), "{text}");
        }
    }
}
