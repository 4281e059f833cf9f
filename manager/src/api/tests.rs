use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use darner_api::name::Name;
use darner_api::users::UserRole;
use darner_proto::id::{Host, Role as MemberRole};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::access::{AccessRequirement, COOKIE};
use super::*;
use crate::database::testing::TestDatabase;
use crate::members::Members;
use crate::membership::{MembershipSnapshot, Timing};
use crate::metrics::ManagerMetrics;
use crate::testing::api::*;
use crate::users::accounts::{self, AccountChange};
use crate::users::credentials::{self};
use crate::users::password::PasswordHasher;
use crate::web::{self, MAX_CONNECTIONS};

mod cluster;
mod connections;
mod description;
mod filters;
mod images;
mod people;
mod routes;
mod triggers;

/// Sends a `GET` as a viewer.
async fn request(fixture: &ApiFixture, method: &str, uri: &str) -> ApiTestResponse {
    fixture
        .request_as(UserRole::Viewer, method, uri, Value::Null)
        .await
}

fn ids(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().unwrap();
    items
        .iter()
        .map(|item| item["id"].as_str().unwrap())
        .collect()
}
