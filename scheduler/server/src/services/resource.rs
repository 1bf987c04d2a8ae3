//! Operations that all kinds of resource share: get, list and delete.
//!
//! A list reads the state in slices and releases the lock in between, so neither a long list nor a
//! selective filter delays applying commands.

use std::str::FromStr;
use std::time::{Duration, Instant};

use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use trainyard_core::filter::{Filter, FilterError, Kind as FilterKind, Order};
use trainyard_core::{ListCursor, Listed, Reply, State};
use trainyard_shared::names::NameError;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check_etag, name};
use crate::auth::Reader;
use crate::context::Context;
use crate::rpc::paging::{Listing, Paged, Pager};
use crate::rpc::status;

/// Resources that are looked at while the state is held: well below a millisecond.
pub(super) const SCAN_BUDGET: usize = 256;
/// How long one page may take to be found. A page that is short, or empty, still has the token of
/// the next.
const PAGE_TIME: Duration = Duration::from_secs(1);

/// Answers a read of one resource.
pub(super) async fn get<N, T>(
    context: &Context,
    metadata: &MetadataMap,
    wanted: &str,
    find: impl FnOnce(&State, &str) -> Option<T>,
) -> Result<Response<T>, Status>
where
    N: FromStr<Err = NameError>,
{
    context.catch_up(metadata).await?;
    let _: N = name("name", wanted)?;
    let found = find(&context.state(), wanted);
    found
        .map(Response::new)
        .ok_or_else(|| status::not_found(wanted))
}

/// A page, in the parts of every list's answer.
#[derive(Debug)]
pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    pub(super) next_page_token: String,
    pub(super) revision: u64,
}

/// Answers one page of a list. `slice` gives what comes after a cursor, at most so many items.
pub(super) async fn list<T: Paged>(
    context: &Context,
    metadata: &MetadataMap,
    listing: Listing<'_>,
    slice: impl Fn(&State, &ListCursor, usize) -> Listed<T>,
) -> Result<Page<T>, Status> {
    context.catch_up(metadata).await?;
    let mut pager = Pager::open(&listing)?;
    let began = Instant::now();
    let reader = Reader::current();
    loop {
        let (listed, index) = {
            let state = context.state();
            let mut listed = slice(&state, pager.cursor(), pager.room());
            if !reader.sees_all(context, &state) {
                let rights = reader.rights(context, &state);
                let sees = |item: &T| {
                    let name = item.cursor().name;
                    reader.sees(context, &state, &name)
                        || state.is_shared_with_reader(rights, &name)
                };
                listed.items.retain(sees);
            }
            (listed, state.index())
        };
        pager.take(listed, index);
        if pager.is_done() || began.elapsed() > PAGE_TIME {
            break;
        }
        // Let a waiting `apply` take the lock.
        tokio::task::yield_now().await;
    }
    let (items, next_page_token, revision) = pager.finish();
    Ok(Page {
        items,
        next_page_token,
        revision,
    })
}

/// The [`Listing`] of a request that has `page_size` and `page_token`. `filtered`: it also has
/// `filter` and `order_by`.
macro_rules! listing {
    ($collection:literal, $parent:expr, $request:ident, filtered) => {
        $crate::rpc::paging::Listing {
            filter: &$request.filter,
            order_by: &$request.order_by,
            ..$crate::services::resource::listing!($collection, $parent, $request)
        }
    };
    ($collection:literal, $parent:expr, $request:ident) => {
        $crate::rpc::paging::Listing {
            collection: $collection,
            parent: $parent,
            page_size: $request.page_size,
            page_token: &$request.page_token,
            ..Default::default()
        }
    };
}
pub(super) use listing;

/// Returns one page of a short list that is ordered by name. `read` returns a limited number of
/// items after a name.
pub(super) async fn list_by_name<T: Paged>(
    context: &Context,
    metadata: &MetadataMap,
    listing: Listing<'_>,
    read: impl Fn(&State, &str, usize) -> Vec<T>,
) -> Result<Page<T>, Status> {
    list(context, metadata, listing, move |state, after, limit| {
        let mut items = read(state, &after.name, limit.saturating_add(1));
        let more = items.len() > limit;
        items.truncate(limit);
        let next = items.last().filter(|_| more).map(Paged::cursor);
        Listed { items, next }
    })
    .await
}

/// Reads `filter` of a list.
pub(super) fn filter(kind: FilterKind, text: &str) -> Result<Filter, Status> {
    let filter = Filter::parse(kind, text).map_err(|error| at_position("filter", &error))?;
    if filter
        .arrays()
        .any(|array| uuid::Uuid::try_parse(array).is_err())
    {
        let text = "`array` takes a UUID; `trainyard job show NAME` prints the filter for an array";
        return Err(status::invalid_field("filter", text));
    }
    Ok(filter)
}

/// Reads `order_by` of a list.
pub(super) fn order(kind: FilterKind, text: &str) -> Result<Order, Status> {
    Order::parse(kind, text).map_err(|error| at_position("order_by", &error))
}

fn at_position(field: &str, error: &FilterError) -> Status {
    status::invalid_field(
        field,
        format!("at character {}: {}", error.position, error.message),
    )
}

/// The command that deletes a resource without force.
pub(super) fn deletion(name: String, etag: String) -> store::Delete {
    let force = false;
    store::Delete { name, etag, force }
}

/// Proposes the deletion of one resource.
pub(super) async fn delete<N>(
    context: &Context,
    command: store::Delete,
    kind: impl FnOnce(store::Delete) -> Kind,
) -> Result<Reply, Status>
where
    N: FromStr<Err = NameError>,
{
    let _: N = name("name", &command.name)?;
    check_etag(&command.etag)?;
    context.propose(kind(command)).await
}
