//! Where `darner pulls`, `savings` and `disk` get their answers: from the manager, or from a single
//! mirror.
//!
//! A mirror sends its plain records and totals. The code that the manager uses turns them into the
//! API's answers.

use std::path::Path;

use darner_api::page::List;
use darner_api::pulls::query::{PeriodQuery, PullQuery};
use darner_api::pulls::totals::{BypassList, Savings};
use darner_api::pulls::views::{DiskView, PullView};
use darner_api::pulls::waits::PodWaits;
use darner_cli_client::output::say;
use darner_proto::id::HostId;
use darner_proto_reports::pulls::{DISK_PATH, NodePulls, PULLS_PATH, PullId, SettingsPlace};
use darner_service::clock::now_ms;
use reqwest::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{ClientError, ManagerApiClient};
use super::mirror_client::{MirrorClient, MirrorFlags};
use super::paths;
use super::with_json::WithJson;

pub(super) const PULLS: &str = "/api/v1/pulls";

pub(super) enum PullSource {
    Manager(ManagerApiClient),
    Mirror(MirrorClient),
}

impl MirrorFlags {
    /// The manager, unless a flag names a mirror or the user has neither a login nor its socket.
    pub(super) fn open(&self, login: Option<&Path>) -> Result<PullSource, ClientError> {
        if !self.names_a_mirror() {
            match ManagerApiClient::logged_in(login) {
                Err(ClientError::NoLogin) if login.is_none() => {}
                client => return client.map(PullSource::Manager),
            }
        }
        self.client().map(PullSource::Mirror)
    }
}

impl PullSource {
    /// The first pulls that match, and whether there are more.
    pub(super) async fn pulls(
        &self,
        query: &PullQuery,
    ) -> Result<(Vec<WithJson<PullView>>, bool), ClientError> {
        let filter = query.filter(now_ms()).map_err(ClientError::Usage)?;
        match self {
            Self::Manager(client) => {
                let page: WithJson<List<PullView>> = ask(client, PULLS, query).await?;
                let has_more = page.next.is_some();
                Ok((page.into_items(), has_more))
            }
            Self::Mirror(mirror) => {
                let mut pulls = mirror.pulls().await?;
                filter.apply(&mut pulls);
                let limit = query.limit.unwrap_or(usize::MAX);
                let has_more = pulls.len() > limit;
                let pulls = pulls.into_iter().take(limit);
                Ok((
                    pulls.map(|it| WithJson::of(it.without_layers())).collect(),
                    has_more,
                ))
            }
        }
    }

    pub(super) async fn pull(&self, id: PullId) -> Result<WithJson<PullView>, ClientError> {
        match self {
            Self::Manager(client) => client.get(&format!("{PULLS}/{id}")).await,
            Self::Mirror(mirror) => {
                let mut pulls = mirror.pulls().await?.into_iter();
                pulls
                    .find(|pull| pull.record.id == id)
                    .map(WithJson::of)
                    .ok_or_else(|| ClientError::Refused {
                        status: StatusCode::NOT_FOUND,
                        detail: format!("this mirror has no record of a pull with the id {id}"),
                    })
            }
        }
    }

    pub(super) async fn bypasses(
        &self,
        query: &PeriodQuery,
    ) -> Result<WithJson<BypassList>, ClientError> {
        let period = query.period(now_ms()).map_err(ClientError::Usage)?;
        match self {
            Self::Manager(client) => ask(client, "/api/v1/bypasses", query).await,
            Self::Mirror(mirror) => {
                let NodePulls {
                    problems,
                    has_manager,
                    ..
                } = mirror.records().await?;
                let place = if has_manager {
                    SettingsPlace::Rules
                } else {
                    SettingsPlace::File
                };
                Ok(WithJson::of(BypassList::of_node(
                    period,
                    &problems,
                    query.limit.unwrap_or(usize::MAX),
                    place,
                )))
            }
        }
    }

    pub(super) async fn savings(
        &self,
        query: &PeriodQuery,
    ) -> Result<WithJson<Savings>, ClientError> {
        let period = query.period(now_ms()).map_err(ClientError::Usage)?;
        match self {
            Self::Manager(client) => ask(client, "/api/v1/savings", query).await,
            Self::Mirror(mirror) => {
                let NodePulls {
                    traffic, problems, ..
                } = mirror.records().await?;
                if traffic
                    .iter()
                    .any(|it| it.fetched.total() - it.fetched.patch > it.fetched.registry)
                {
                    say(format_args!(
                        "note: what other nodes read upstream for this one is not deducted"
                    ));
                }
                let limit = query.limit.unwrap_or(usize::MAX);
                let mut savings = Savings::of_node(period, &traffic, limit);
                let bypasses = BypassList::of_node(period, &problems, limit, SettingsPlace::File);
                savings.summary += &bypasses.note_for_savings();
                Ok(WithJson::of(savings))
            }
        }
    }

    /// `None` from a mirror.
    pub(super) async fn pod_waits(
        &self,
        query: &PeriodQuery,
    ) -> Result<Option<WithJson<PodWaits>>, ClientError> {
        let Self::Manager(client) = self else {
            return Ok(None);
        };
        ask(client, "/api/v1/pod-waits", query).await.map(Some)
    }

    pub(super) async fn disk(&self, node: &HostId) -> Result<WithJson<DiskView>, ClientError> {
        let disk = match self {
            Self::Manager(client) => client.get(&format!("{}/{node}/disk", paths::NODES)).await?,
            Self::Mirror(mirror) => mirror.disk().await?,
        };
        if disk.node == node.as_str() {
            Ok(disk)
        } else {
            Err(ClientError::Usage(format!(
                "this mirror is {}; for {node}, ask the manager after darner login",
                disk.node
            )))
        }
    }
}

async fn ask<T: DeserializeOwned>(
    client: &ManagerApiClient,
    path: &str,
    query: &impl Serialize,
) -> Result<WithJson<T>, ClientError> {
    client
        .json(client.request(Method::GET, path).query(query))
        .await
}

impl MirrorClient {
    pub(super) async fn disk(&self) -> Result<WithJson<DiskView>, ClientError> {
        let records: NodePulls = self.get(PULLS_PATH).await?;
        Ok(WithJson::of(DiskView::new(
            records.node,
            now_ms(),
            self.get(DISK_PATH).await?,
        )))
    }

    async fn pulls(&self) -> Result<Vec<PullView>, ClientError> {
        let NodePulls { node, items, .. } = self.records().await?;
        Ok(items
            .into_iter()
            .map(|record| PullView::new(node.clone(), record))
            .collect())
    }

    async fn records(&self) -> Result<NodePulls, ClientError> {
        let records: NodePulls = self.get(PULLS_PATH).await?;
        say(format_args!("note: only {}, since its start", records.node));
        if records.hidden > 0 {
            say(format_args!(
                "note: records with private names are hidden ({}); run this as the mirror's user, with --data-dir",
                records.hidden
            ));
        }
        Ok(records)
    }
}
