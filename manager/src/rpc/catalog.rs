//! The gRPC service for reports of the images that nodes hold (`catalog.proto`): checks and limits
//! them. It also gives nodes the list of imported images.

use std::sync::Arc;

use darner_proto::wire;
use darner_proto::wire::catalog_server::{Catalog, CatalogServer};
use darner_proto_reports::holdings::{HoldingsReport, MAX_REPORT};
use darner_proto_reports::imports::ImportExchange;
use darner_service_identity::{PeerCaller, PeerRole};
use tonic::{Request, Response, Status};

use crate::operations::Api;

#[derive(Debug)]
pub(super) struct CatalogService(pub(super) Arc<Api>);

impl CatalogService {
    pub(super) fn into_server(self) -> CatalogServer<Self> {
        CatalogServer::new(self).max_decoding_message_size(MAX_REPORT)
    }
}

#[tonic::async_trait]
impl Catalog for CatalogService {
    async fn tell(
        &self,
        request: Request<wire::HoldingsReport>,
    ) -> Result<Response<wire::HoldingsReply>, Status> {
        let caller = PeerCaller::of(&request);
        let request = request.into_inner();
        let key = super::node_key(&caller, &request.id, request.role())?;
        if !self.0.members.with_state(|members| members.has(&key)) {
            return Err(Status::failed_precondition(
                "the host is not a member: it has to register first",
            ));
        }
        let reply = self
            .0
            .images
            .report(&key, HoldingsReport::try_from(request)?);
        Ok(Response::new((&reply).into()))
    }

    async fn imports(
        &self,
        request: Request<wire::ImportsMessage>,
    ) -> Result<Response<wire::ImportsMessage>, Status> {
        let caller = PeerCaller::of(&request);
        caller.require(PeerRole::NODES)?;
        let theirs = ImportExchange::parse(&request.get_ref().json)?;
        let node = theirs
            .node
            .as_ref()
            .ok_or_else(|| Status::invalid_argument("the message names no node"))?;
        let role = if node.is_seed {
            wire::Role::Seed
        } else {
            wire::Role::Mirror
        };
        let node = super::node_key(&caller, &node.id, role)?;
        let answer = self.0.imports.exchange(node, theirs).await;
        let answer =
            answer.ok_or_else(|| Status::unavailable("the database has not been read yet"))?;
        let json = answer.to_json().into();
        Ok(Response::new(wire::ImportsMessage { json }))
    }
}
