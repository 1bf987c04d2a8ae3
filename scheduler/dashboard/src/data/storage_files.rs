//! Lists and reads the files of a workspace's storage as the signed-in user.

use axum::body::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tonic::{Status, Streaming};
use trainyard_http::Calls;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{
    ListJobFilesResponse, StorageList, StorageRead, StorageRequest, StorageResponse, StorageStart,
    storage_request,
};

#[derive(Debug)]
pub(crate) struct Storage {
    /// The ID of the workspace.
    pub(crate) workspace: String,
    /// Its name in the workspace, which can contain `/`.
    pub(crate) id: String,
}

/// A file that is being read.
#[derive(Debug)]
pub(crate) struct Reading(Streaming<StorageResponse>);

impl Storage {
    /// A name in the form of a resource name, which has a page like those.
    pub(crate) fn name(&self) -> String {
        let id = utf8_percent_encode(&self.id, NON_ALPHANUMERIC);
        format!("workspaces/{}/storages/{id}", self.workspace)
    }

    /// The storage of a [`Storage::name`].
    pub(crate) fn of(name: &str) -> Option<Self> {
        let ["workspaces", workspace, "storages", id] = Vec::from_iter(name.split('/'))[..] else {
            return None;
        };
        Some(Self {
            workspace: workspace.to_owned(),
            id: percent_decode_str(id).decode_utf8_lossy().into_owned(),
        })
    }

    async fn call(
        &self,
        calls: &Calls,
        path: &str,
        operation: Operation,
    ) -> Result<Streaming<StorageResponse>, Status> {
        let start = StorageStart {
            workspace: format!("workspaces/{}", self.workspace),
            storage: self.id.clone(),
            node: String::new(),
            path: path.to_owned(),
            operation: Some(operation),
        };
        let kind = Some(storage_request::Kind::Start(start));
        let request = tokio_stream::once(StorageRequest { kind });
        Ok(calls.storage().read_storage(request).await?.into_inner())
    }

    /// At least `least` of the entries whose names follow `after`, if there are so many.
    pub(crate) async fn list(
        &self,
        calls: &Calls,
        directory: &str,
        after: &str,
        least: usize,
    ) -> Result<ListJobFilesResponse, Status> {
        let mut parts =
            (self.call(calls, directory, Operation::List(StorageList::default()))).await?;
        let mut page = ListJobFilesResponse::default();
        while page.files.len() < least {
            match parts.message().await?.ok_or_else(ended_early)?.kind {
                Some(Kind::Files(part)) => {
                    (page.files).extend(part.files.into_iter().filter(|it| *it.name > *after))
                }
                Some(Kind::End(_)) => break,
                _ => {}
            }
        }
        Ok(page)
    }

    pub(crate) async fn open(
        &self,
        calls: &Calls,
        path: &str,
        offset: u64,
    ) -> Result<Reading, Status> {
        let read = Operation::Read(StorageRead { offset });
        self.call(calls, path, read).await.map(Reading)
    }
}

impl Reading {
    /// The next bytes. `None` only after the node has confirmed that the file is whole.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            match self.0.message().await?.ok_or_else(ended_early)?.kind {
                Some(Kind::Data(data)) => return Ok(Some(data)),
                Some(Kind::End(_)) => return Ok(None),
                _ => {}
            }
        }
    }

    /// Up to `length` bytes.
    pub(crate) async fn take(mut self, length: usize) -> Result<Vec<u8>, Status> {
        let mut data = Vec::new();
        while data.len() < length
            && let Some(piece) = self.next().await?
        {
            data.extend_from_slice(&piece);
        }
        data.truncate(length);
        Ok(data)
    }
}

fn ended_early() -> Status {
    Status::unavailable("The node that has the files stopped answering.")
}
