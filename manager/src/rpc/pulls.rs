//! The gRPC service for reports of pulls (`pulls.proto`): checks and limits them.

use darner_proto::wire;
use darner_proto::wire::pulls_server::{Pulls, PullsServer};
use darner_proto_reports::pulls::{MAX_REPORT, PullsReport};
use darner_service::clock::now_ms;
use darner_service_identity::PeerCaller;
use prost::Message as _;
use tonic::{Request, Response, Status};

use crate::images::ImageCatalogHandle;
use crate::pulls::writer::PullReportQueue;
use crate::sites::ReportedSites;

#[derive(Debug)]
pub(super) struct PullsService {
    pub(super) reports: PullReportQueue,
    pub(super) sites: ReportedSites,
    pub(super) images: ImageCatalogHandle,
}

impl PullsService {
    pub(super) fn into_server(self) -> PullsServer<Self> {
        PullsServer::new(self).max_decoding_message_size(MAX_REPORT)
    }
}

#[tonic::async_trait]
impl Pulls for PullsService {
    /// The node need not be registered: one that stops may report its last pulls after it has left.
    async fn report(
        &self,
        request: Request<wire::PullsReport>,
    ) -> Result<Response<wire::PullsReply>, Status> {
        let caller = PeerCaller::of(&request);
        let request = request.into_inner();
        let key = super::node_key(&caller, &request.id, request.role())?;
        self.sites.report(&key.id, &request.sites, now_ms());
        let bytes = request.encoded_len();
        let report = PullsReport::from(request);
        self.images.report_pulls(&report.ended);
        match self.reports.submit((key, report), bytes).await {
            Some(needs_disk) => Ok(Response::new(wire::PullsReply { needs_disk })),
            None => Err(Status::unavailable(
                "the manager's database is busy or fails: repeat the report",
            )),
        }
    }
}
