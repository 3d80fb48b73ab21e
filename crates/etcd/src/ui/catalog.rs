//! The services and locks of Consul's API, for the web page.
//!
//! Who may see a check, and how it counts for an instance, is for Consul's front to say. No front
//! imports another, so the server passes its functions in.

use jangada_store::MemberApi;
use tonic::Status;

use super::access::reader;
use crate::auth::Credentials;
use crate::context::Context;
use crate::settings::{CatalogSummaries, CatalogSummary};

pub(super) async fn summary<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    choose: fn(CatalogSummaries) -> CatalogSummary,
    text: &[u8],
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    let all = context
        .settings
        .catalog
        .ok_or_else(|| Status::unimplemented("this server has no catalog"))?;
    let (share, text) = (context.share.clone(), String::from_utf8_lossy(text).into_owned());
    let summary = context.read_from_disk(move |store| choose(all)(store, &share, user, &text));
    summary.await.map_err(Status::resource_exhausted)
}
