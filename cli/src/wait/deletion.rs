//! Waits until the deletion of a resource is complete. It must never delete anything: the deletion
//! continues whether or not a client waits.

use std::fmt::Display;

use tonic::Status;
use trainyard_proto::v1::{WatchEvent, WatchEventType};
use trainyard_shared::names::{ClusterName, ExperimentName, NodeName, WorkspaceName};

use crate::api::Api;
use crate::api::errors::is_not_found;
use crate::error::Error;
use crate::output::console::Console;
use crate::wait::{WaitCondition, interruptible, until};

/// The name of a resource whose deletion takes time.
pub(crate) trait Deletable: Display {
    /// Asks for the resource; `NOT_FOUND` says that it is gone.
    async fn get(&self, api: &Api) -> Result<(), Status>;

    /// Tells the user that the deletion is in progress.
    fn tell(&self, console: &mut Console) {
        console.waiting_on_terminal(&format!(
            "{self} is being deleted; its running jobs are cancelled first"
        ));
    }
}

macro_rules! deletable {
    ($($name:ident: $method:ident;)*) => {
        $(
            impl Deletable for $name {
                async fn get(&self, api: &Api) -> Result<(), Status> {
                    api.$method(self.as_str()).await.map(drop)
                }
            }
        )*
    };
}
deletable! {
    WorkspaceName: get_workspace;
    ClusterName: get_cluster;
    ExperimentName: get_experiment;
}

impl Deletable for NodeName {
    async fn get(&self, api: &Api) -> Result<(), Status> {
        api.get_node(self.as_str()).await.map(drop)
    }

    fn tell(&self, console: &mut Console) {
        console.waiting_on_terminal(&format!(
            "{self} accepts no new jobs, and will be removed when its running jobs have finished"
        ));
    }
}

/// Waits until the resource is gone, or until Ctrl-C.
pub(crate) async fn wait(
    api: &Api,
    name: &impl Deletable,
    console: &mut Console,
) -> Result<(), Error> {
    let mut deletion = Deletion {
        name,
        console,
        is_done: false,
    };
    let end = interruptible(until(api, &mut deletion)).await;
    console.done_waiting();
    if let Err(Error::Interrupted) = end {
        console.line(&format!(
            "the deletion of {name} continues in the background"
        ));
    }
    end
}

struct Deletion<'a, N> {
    name: &'a N,
    console: &'a mut Console,
    is_done: bool,
}

impl<N: Deletable> WaitCondition for Deletion<'_, N> {
    fn prefixes(&self) -> Vec<String> {
        vec![self.name.to_string()]
    }

    async fn fetch(&mut self, api: &Api) -> Result<(), Error> {
        match self.name.get(api).await {
            Ok(()) => self.name.tell(self.console),
            Err(status) if is_not_found(&status) => self.is_done = true,
            Err(status) => return Err(status.into()),
        }
        Ok(())
    }

    fn take(&mut self, event: WatchEvent) {
        self.is_done |=
            event.r#type() == WatchEventType::Deleted && event.name == self.name.to_string();
    }

    fn is_reached(&self) -> bool {
        self.is_done
    }
}
