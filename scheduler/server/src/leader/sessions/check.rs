//! Validates an agent's messages before they are written to the log, where they are permanent.

use prost::Message as _;
use tonic::Status;
use trainyard_proto::v1::{Hello, Observed};
use trainyard_shared::job::hardware::{LABEL_RULE, MAX_LABELS, is_label};
use trainyard_shared::names::NodeName;

use crate::config::check_address;
use crate::rpc::status;

/// Most attempts in one view of a node.
const MAX_ATTEMPTS: usize = 4096;
/// Most GPUs of a node.
const MAX_GPUS: usize = 256;
/// Most file servers that a node exports.
const MAX_EXPORTS: usize = 1024;
/// Most users that a node offers.
const MAX_USERS: usize = 64;
/// Largest inventory, in bytes.
const MAX_INVENTORY: usize = 256 * 1024;
/// Largest view of a node, in bytes: it goes into the log as one entry.
const MAX_OBSERVED: usize = 2 * 1024 * 1024;
/// Longest text of an inventory.
const MAX_TEXT: usize = 1024;

/// Checks what an agent says of itself before it goes into the log.
pub(super) fn check_hello(certified: &str, hello: &Hello) -> Result<NodeName, Status> {
    if hello.node != certified {
        return Err(Status::permission_denied(format!(
            "the agent's name is {:?}, but its certificate is for {certified:?}; set `node` to the name in the certificate, or issue a \
             certificate for the agent's name",
            hello.node
        )));
    }
    let name = NodeName::new(&hello.node).map_err(|e| status::name("hello.node", &e))?;
    let inventory = hello
        .inventory
        .as_ref()
        .ok_or_else(|| status::invalid_field("hello.inventory", "is missing"))?;
    if hello.node_class.is_empty() {
        return Err(status::invalid_field("hello.node_class", "is empty"));
    }
    check_address(&hello.agent_address)
        .map_err(|e| status::invalid_field("hello.agent_address", e))?;
    if inventory.address.is_empty() {
        return Err(status::invalid_field("hello.inventory.address", "is empty"));
    }
    if inventory.gpus.len() > MAX_GPUS {
        return Err(status::invalid_field(
            "hello.inventory.gpus",
            format!("has more than {MAX_GPUS} entries"),
        ));
    }
    let texts = [
        &hello.agent_version,
        &hello.boot_id,
        &hello.instance,
        &hello.node_class,
        &hello.agent_address,
        &inventory.address,
        &inventory.os,
        &inventory.kernel,
        &inventory.confinement,
        &inventory.topology,
    ];
    let image = inventory.image.iter().flat_map(|image| {
        [
            &image.publisher,
            &image.offer,
            &image.sku,
            &image.version,
            &image.virtual_machine_image_id,
        ]
    });
    let more = image.chain(&inventory.task_users).chain([&inventory.mac]);
    let gpu_texts = inventory.gpus.iter().flat_map(|g| [&g.uuid, &g.model]);
    if texts
        .into_iter()
        .chain(gpu_texts)
        .chain(more)
        .any(|t| t.len() > MAX_TEXT)
    {
        return Err(status::invalid_field(
            "hello",
            format!("has a value of more than {MAX_TEXT} bytes"),
        ));
    }
    if inventory.task_users.len() > MAX_USERS {
        return Err(status::invalid_field(
            "hello.inventory.task_users",
            format!("has more than {MAX_USERS} entries"),
        ));
    }
    if inventory.labels.len() > MAX_LABELS || !inventory.labels.iter().all(|it| is_label(it)) {
        return Err(status::invalid_field(
            "hello.inventory.labels",
            format!("must be at most {MAX_LABELS} labels of {LABEL_RULE}"),
        ));
    }
    let bytes = inventory.encoded_len();
    check_size("hello.inventory", bytes, "bytes", MAX_INVENTORY)?;
    if let Some(observed) = &hello.observed {
        check_observed(observed)?;
    }
    Ok(name)
}

/// Checks a view of a node before it goes into the log.
pub(super) fn check_observed(observed: &Observed) -> Result<(), Status> {
    let (attempts, exports) = (observed.attempts.len(), observed.exports.len());
    check_size("observed.attempts", attempts, "entries", MAX_ATTEMPTS)?;
    check_size("observed.exports", exports, "entries", MAX_EXPORTS)?;
    check_size("observed", observed.encoded_len(), "bytes", MAX_OBSERVED)
}

fn check_size(field: &str, size: usize, unit: &str, most: usize) -> Result<(), Status> {
    if size > most {
        let text = format!("has {size} {unit}; at most {most} are accepted");
        return Err(status::invalid_field(field, text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;
    use trainyard_proto::v1::{ExportStatus, Gpu, Inventory};

    fn good() -> Hello {
        Hello {
            node: "n-1".into(),
            inventory: Some(Inventory {
                address: "10.0.0.1".into(),
                ..Inventory::default()
            }),
            agent_address: "10.0.0.1:7710".into(),
            node_class: "cpu".into(),
            ..Hello::default()
        }
    }

    #[test]
    fn a_hello_is_checked_before_it_reaches_the_log() {
        assert_eq!(check_hello("n-1", &good()).unwrap().as_str(), "nodes/n-1");
        type Spoil = fn(&mut Hello);
        let cases: [(&str, Spoil); 10] = [
            ("certificate", |h| h.node = "n-2".into()),
            ("node_class", |h| h.node_class.clear()),
            ("inventory", |h| h.inventory = None),
            ("agent_address", |h| h.agent_address = "10.0.0.1".into()),
            ("gpus", |h| {
                h.inventory.get_or_insert_default().gpus = vec![Gpu::default(); MAX_GPUS + 1];
            }),
            ("1024", |h| h.boot_id = "x".repeat(MAX_TEXT + 1)),
            ("1024", |h| {
                h.inventory.get_or_insert_default().mac = "x".repeat(MAX_TEXT + 1);
            }),
            ("task_users", |h| {
                h.inventory.get_or_insert_default().task_users = vec!["u".into(); MAX_USERS + 1];
            }),
            ("observed.exports", |h| {
                h.observed.get_or_insert_default().exports =
                    vec![ExportStatus::default(); MAX_EXPORTS + 1];
            }),
            ("observed: has", |h| {
                let setup = &mut h.observed.get_or_insert_default().setup;
                setup.get_or_insert_default().cluster = "x".repeat(MAX_OBSERVED);
            }),
        ];
        for (word, spoil) in cases {
            let mut hello = good();
            spoil(&mut hello);
            let error = check_hello("n-1", &hello).unwrap_err();
            assert!(error.message().contains(word), "{word}: {error}");
            assert_ne!(error.code(), Code::Internal);
        }
    }
}
