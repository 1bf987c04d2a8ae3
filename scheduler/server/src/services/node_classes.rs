//! Node classes: the part of `NodeService` that names types of hardware. `nodes.rs` delegates these
//! requests here.

use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use trainyard_proto::v1::{
    CreateNodeClassRequest, DeleteNodeClassRequest, GetNodeClassRequest, ListNodeClassesRequest,
    ListNodeClassesResponse, NodeClass,
};
use trainyard_shared::names::NodeClassName;
use trainyard_shared::validate;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check, check_request_id, child, required};
use super::reply::respond;
use super::resource;
use super::resource::listing;
use crate::context::Context;

/// One class, declared or reported.
pub(super) async fn get(
    context: &Context,
    metadata: &MetadataMap,
    request: &GetNodeClassRequest,
) -> Result<Response<NodeClass>, Status> {
    resource::get::<NodeClassName, _>(context, metadata, &request.name, |state, name| {
        state.node_class(name)
    })
    .await
}

/// A page of all classes.
pub(super) async fn list(
    context: &Context,
    metadata: &MetadataMap,
    request: &ListNodeClassesRequest,
) -> Result<Response<ListNodeClassesResponse>, Status> {
    let listing = listing!("nodeClasses", "", request);
    let page = resource::list_by_name(context, metadata, listing, |state, after, limit| {
        state.node_classes(after, limit)
    })
    .await?;
    Ok(Response::new(ListNodeClassesResponse {
        node_classes: page.items,
        next_page_token: page.next_page_token,
    }))
}

/// Declares a class.
pub(super) async fn create(
    context: &Context,
    request: CreateNodeClassRequest,
) -> Result<Response<NodeClass>, Status> {
    let name = child("node_class_id", NodeClassName::new(&request.node_class_id))?;
    check_request_id(&request.request_id)?;
    let mut class = required("node_class", request.node_class)?;
    check(&name, &validate::node_class(&class))?;
    class.name = name.to_string();
    let command = store::CreateNodeClass {
        node_class: Some(class),
        request_id: request.request_id,
    };
    respond(context.propose(Kind::CreateNodeClass(command)).await?)
}

/// Takes a declaration back.
pub(super) async fn delete(
    context: &Context,
    request: DeleteNodeClassRequest,
) -> Result<Response<()>, Status> {
    let command = resource::deletion(request.name, String::new());
    resource::delete::<NodeClassName>(context, command, Kind::DeleteNodeClass).await?;
    Ok(Response::new(()))
}
