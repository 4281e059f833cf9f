//! The operations that all collections of the manager's API have in common.

use reqwest::{Method, header};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{ClientError, ManagerApiClient, NO_FILTER};
use super::output::OutputFlags;
use super::table::ApiTable;
use super::with_json::WithJson;

/// A kind of item in the API, such as schedules.
pub(super) struct ApiCollection<T: 'static> {
    pub(super) path: &'static str,
    pub(super) table: ApiTable<T>,
}

impl<T> ApiCollection<T> {
    /// The path of one item. Names and ids have no characters that need escaping.
    pub(super) fn item(&self, id: &str) -> Result<String, ClientError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._@-:".contains(&byte);
        if !matches!(id, "" | "." | "..") && id.bytes().all(is_allowed) {
            Ok(format!("{}/{id}", self.path))
        } else {
            Err(ClientError::Usage(format!(
                "{id:?} is not a valid name or id"
            )))
        }
    }
}

/// A logged-in client, and the output format that the user chose.
pub(super) struct ApiSession {
    pub(super) client: ManagerApiClient,
    pub(super) output: OutputFlags,
}

impl ApiSession {
    /// Prints the items that match `filter`, whose fields are query parameters.
    pub(super) async fn print_list<T: DeserializeOwned>(
        &self,
        collection: &ApiCollection<T>,
        filter: &impl Serialize,
    ) -> Result<(), ClientError> {
        let items = self.client.list(collection.path, filter).await?;
        self.output.list(&collection.table, items);
        Ok(())
    }

    pub(super) async fn show<T: DeserializeOwned>(
        &self,
        collection: &ApiCollection<T>,
        id: &str,
    ) -> Result<(), ClientError> {
        self.output
            .details(&collection.table, &self.get(collection, id).await?);
        Ok(())
    }

    /// As [`Self::show`], where the API has only the list. `kind` is the noun for an item.
    pub(super) async fn show_from_list<T: DeserializeOwned>(
        &self,
        collection: &ApiCollection<T>,
        kind: &str,
        id: &str,
    ) -> Result<(), ClientError> {
        let items = self.client.list(collection.path, NO_FILTER).await?;
        let item = items.iter().find(|it| (collection.table.id)(it) == id);
        let item = item.ok_or_else(|| {
            ClientError::Failed(format!(
                "there is no {kind} with the ID {id}; the list shows the IDs"
            ))
        })?;
        self.output.details(&collection.table, item);
        Ok(())
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        collection: &ApiCollection<T>,
        id: &str,
    ) -> Result<WithJson<T>, ClientError> {
        self.client.get(&collection.item(id)?).await
    }

    pub(super) async fn create<T, Made: DeserializeOwned>(
        &self,
        collection: &ApiCollection<T>,
        body: &impl Serialize,
    ) -> Result<WithJson<Made>, ClientError> {
        let request = self.client.request(Method::POST, collection.path);
        self.client.json(request.json(body)).await
    }

    /// Reads an item, and sends the body that `change` makes of it. Fails if the item was modified
    /// in between.
    pub(super) async fn update<T: DeserializeOwned, Body: Serialize>(
        &self,
        collection: &ApiCollection<T>,
        id: &str,
        method: Method,
        change: impl FnOnce(WithJson<T>) -> Body,
    ) -> Result<WithJson<T>, ClientError> {
        let (client, path) = (&self.client, collection.item(id)?);
        let response = client.send(client.request(Method::GET, &path)).await?;
        let mut request = client.request(method, &path);
        if let Some(version) = response.headers().get(header::ETAG) {
            request = request.header(header::IF_MATCH, version);
        }
        let body = change(client.read(Method::GET, response).await?.parse()?);
        client.json(request.json(&body)).await
    }

    pub(super) async fn remove<T>(
        &self,
        collection: &ApiCollection<T>,
        id: &str,
    ) -> Result<(), ClientError> {
        let request = self.client.request(Method::DELETE, &collection.item(id)?);
        self.client.send(request).await.map(drop)
    }
}
