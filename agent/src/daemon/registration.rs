//! Describes the node to the schedulers, and does so again when the GPU driver reports a change,
//! the address changes, or the NFS server gets installed.

use std::time::Duration;

use tokio::sync::watch;
use tracing::warn;
use trainyard_proto::v1::{Hello, Inventory};
use trainyard_runtime::daemon::spawn;

use crate::node::host::NewAddress;
use crate::node::inventory::filter::GpuFilter;
use crate::node::inventory::gpus::{self, Offer};
use crate::node::inventory::{self, Gpus, withheld};
use crate::node::nfs_server;
use crate::os::network;

/// What the node offers of its GPUs; `None` until something is known.
type Offered = watch::Receiver<Option<Offer>>;

/// The node's description for the schedulers.
pub(super) struct Registration {
    /// Without GPUs.
    pub(super) inventory: Inventory,
    /// Without inventory and class.
    pub(super) hello: Hello,
    /// The administrator's.
    pub(super) class: Option<String>,
    /// Whether jobs are restricted to their own GPUs.
    pub(super) gpu_filter: GpuFilter,
    /// How many times each card is offered.
    pub(super) gpu_replicas: u32,
    /// Whether the settings allow managed file servers.
    pub(super) may_export: bool,
    pub(super) new_address: watch::Receiver<Option<NewAddress>>,
    /// Where the agent listens.
    pub(super) port: u16,
}

impl Registration {
    /// Hello as it is now, and as it becomes when the driver says something else. Waits for the
    /// driver's first word only as long as that harms no task.
    pub(super) async fn begin(
        self,
        declared: Option<u32>,
        offered: Option<Offered>,
        lease_left: Option<Duration>,
    ) -> watch::Receiver<Hello> {
        let Some(mut offered) = offered else {
            let gpus = Gpus::Declared(declared.unwrap_or_default());
            return self.publish(self.hello(gpus)).subscribe();
        };
        let patience = gpus::patience(offered.borrow().as_ref(), lease_left);
        if tokio::time::timeout(patience, offered.wait_for(Option::is_some))
            .await
            .is_err()
        {
            warn!("the GPU driver has not responded yet; the node accepts no jobs until it does");
        }
        let now = |offered: &mut Offered| offered.borrow_and_update().clone().unwrap_or_default();
        let hello = self.publish(self.hello_with(&now(&mut offered)));
        let receiver = hello.subscribe();
        spawn::spawn(async move {
            while offered.changed().await.is_ok() {
                let mut new = self.hello_with(&now(&mut offered));
                hello.send_if_modified(|old| {
                    new.inventory.get_or_insert_default().can_export =
                        old.inventory.iter().any(|known| known.can_export);
                    let differs = *old != new;
                    *old = new;
                    differs
                });
            }
        });
        receiver
    }

    fn publish(&self, first: Hello) -> watch::Sender<Hello> {
        let sender = watch::Sender::new(first);
        if self.may_export && !self.inventory.can_export {
            let sender = sender.clone();
            spawn::spawn(async move {
                while nfs_server::find_program().is_none() {
                    tokio::time::sleep(Duration::from_secs(5)).await;
                }
                sender
                    .send_modify(|hello| hello.inventory.get_or_insert_default().can_export = true);
            });
        }
        let (moved, mut address, port) = (sender.clone(), self.new_address.clone(), self.port);
        spawn::spawn(async move {
            while address.changed().await.is_ok() {
                let new = address.borrow_and_update().clone();
                moved.send_modify(|hello| set_address(hello, new, port));
            }
        });
        sender
    }

    /// The node keeps the class that it has with all the GPUs that it expects.
    fn hello_with(&self, offer: &Offer) -> Hello {
        let mut hello = self.hello(Gpus::Found(offer.gpus.clone()));
        hello.node_class = self
            .hello(Gpus::Found(withheld::for_class(offer)))
            .node_class;
        hello.inventory.get_or_insert_default().driver_version = offer.driver_version.clone();
        hello.inventory.get_or_insert_default().withheld_gpus = withheld::listed(offer);
        hello
    }

    fn hello(&self, gpus: Gpus) -> Hello {
        let mut collected = inventory::with_gpus(
            self.inventory.clone(),
            gpus.clone(),
            &self.gpu_filter,
            self.class.as_deref(),
        );
        let cards = match &gpus {
            Gpus::Found(cards) => cards.as_slice(),
            Gpus::Declared(_) => &[],
        };
        inventory::kinds::expand(&mut collected.inventory, cards, self.gpu_replicas);
        let mut hello = Hello {
            inventory: Some(collected.inventory),
            node_class: collected.node_class,
            ..self.hello.clone()
        };
        set_address(&mut hello, self.new_address.borrow().clone(), self.port);
        hello
    }
}

fn set_address(hello: &mut Hello, new: Option<NewAddress>, port: u16) {
    if let Some(NewAddress { ip, interface }) = new {
        let inventory = hello.inventory.get_or_insert_default();
        inventory.address = ip.to_string();
        inventory.mac = interface
            .and_then(|name| network::hardware_address(&name))
            .unwrap_or_default();
        hello.agent_address = network::host_port(&inventory.address, port);
    }
}
