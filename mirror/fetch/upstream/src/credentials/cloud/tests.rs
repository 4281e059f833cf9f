//! Logins at mocks of the clouds' identity services. Every test overrides every address that it
//! could reach.

use aws_lc_rs::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_mock::{MockRequest, MockResponse, MockServer};
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use darner_service_settings::UpstreamSettings;
use serde_json::{Value, json};

use super::*;
use crate::metrics::UpstreamMetrics;

const ECR: &str = "123456789012.dkr.ecr.eu-west-1.amazonaws.com";
const ACR: &str = "acme.azurecr.io";
const ACR_LOGIN: &str = "00000000-0000-0000-0000-000000000000:canary-refresh";
const SECRET_KEY: &str = "canary/secret+key";
const SESSION_TOKEN: &str = "canary-session";
/// The token of the pod's service account.
const POD_TOKEN: &str = "canary-pod";
const ACR_AUDIENCE: &str = "https://containerregistry.azure.net";

fn json(status: u16, value: &Value) -> MockResponse {
    MockResponse::typed(status, "application/json", value.to_string())
}

fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Checks Signature Version 4 as AWS documents it, for ECR in the registry's region.
fn is_signed(request: &MockRequest) -> bool {
    let sha256 = |bytes: &[u8]| hex(digest::digest(&digest::SHA256, bytes));
    let (time, authorization) = (
        request.header("x-amz-date"),
        request.header("authorization"),
    );
    let names = authorization
        .split("SignedHeaders=")
        .nth(1)
        .unwrap_or_default();
    let names = names.split(',').next().unwrap_or_default();
    let line = |name: &str| format!("{name}:{}\n", request.header(name));
    let headers: String = names.split(';').map(line).collect();
    let canonical = format!("POST\n/\n\n{headers}\n{names}\n{}", sha256(&request.body));
    let scope = format!("{}/eu-west-1/ecr/aws4_request", &time[..8]);
    let text = format!(
        "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
        sha256(canonical.as_bytes())
    );
    let mut key = format!("AWS4{SECRET_KEY}").into_bytes();
    for part in scope.split('/').chain([text.as_str()]) {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes());
        key = tag.as_ref().to_vec();
    }
    let signature = hex(key);
    let expected = format!(
        "AWS4-HMAC-SHA256 Credential=ASIA1/{scope}, SignedHeaders={names}, Signature={signature}"
    );
    authorization == expected
        && names.contains("host")
        && request.header("x-amz-security-token") == SESSION_TOKEN
}

/// The instance metadata service (version 2 only), the agent of EKS Pod Identity, STS and ECR's
/// API.
fn aws_services(request: &MockRequest) -> MockResponse {
    const ROLES: &str = "/latest/meta-data/iam/security-credentials/";
    let expiration = "2099-01-01T00:00:00Z";
    let keys = json!({"AccessKeyId": "ASIA1", "SecretAccessKey": SECRET_KEY, "Token": SESSION_TOKEN, "Expiration": expiration});
    let has_session = request.header("x-aws-ec2-metadata-token") == "session";
    let has_ttl = !request
        .header("x-aws-ec2-metadata-token-ttl-seconds")
        .is_empty();
    let is = |name, value: &str| request.parameter(name).as_deref() == Some(value);
    match (request.method.as_str(), request.path.as_str()) {
        ("PUT", "/latest/api/token") if has_ttl => MockResponse::new(200, "session"),
        ("GET", ROLES) if has_session => MockResponse::new(200, "node"),
        ("GET", path) if has_session && path == format!("{ROLES}node") => json(200, &keys),
        ("GET", "/v1/credentials") if request.header("authorization") == POD_TOKEN => {
            json(200, &keys)
        }
        ("POST", "/sts")
            if is("Action", "AssumeRoleWithWebIdentity")
                && is("WebIdentityToken", POD_TOKEN)
                && is("RoleArn", "arn:role") =>
        {
            let keys = format!(
                "<AccessKeyId>ASIA1</AccessKeyId><SecretAccessKey>{SECRET_KEY}</SecretAccessKey><SessionToken>{SESSION_TOKEN}</SessionToken><Expiration>{expiration}</Expiration>"
            );
            let result = format!(
                "<AssumeRoleWithWebIdentityResult><Credentials>{keys}</Credentials></AssumeRoleWithWebIdentityResult>"
            );
            MockResponse::typed(
                200,
                "text/xml",
                format!(
                    "<AssumeRoleWithWebIdentityResponse>{result}</AssumeRoleWithWebIdentityResponse>"
                ),
            )
        }
        ("POST", "/") => {
            let is_call = request.header("content-type") == "application/x-amz-json-1.1"
                && request.header("x-amz-target")
                    == "AmazonEC2ContainerRegistry_V20150921.GetAuthorizationToken";
            let data = json!({"authorizationToken": STANDARD.encode("AWS:canary-ecr"), "expiresAt": now_ms() / 1000 + 12 * 3600});
            if is_call && is_signed(request) {
                json(200, &json!({"authorizationData": [data]}))
            } else {
                json(
                    400,
                    &json!({"__type": "InvalidSignatureException", "message": SESSION_TOKEN}),
                )
            }
        }
        _ => MockResponse::new(403, ""),
    }
}

fn google_services(request: &MockRequest) -> MockResponse {
    let path = "/computeMetadata/v1/instance/service-accounts/default/token";
    if request.path == path && request.header("metadata-flavor") == "Google" {
        json(
            200,
            &json!({"access_token": "canary-google", "expires_in": 3599, "token_type": "Bearer"}),
        )
    } else {
        MockResponse::new(403, "")
    }
}

/// The instance metadata service of a machine with several identities, and Entra ID.
fn azure_services(request: &MockRequest) -> MockResponse {
    let has = |name, value: &str| {
        request
            .parameter(name)
            .or_else(|| request.field(name))
            .as_deref()
            == Some(value)
    };
    let is_valid = match (request.method.as_str(), request.path.as_str()) {
        ("GET", "/metadata/identity/oauth2/token") => {
            request.header("metadata") == "true"
                && has("api-version", "2018-02-01")
                && has("resource", ACR_AUDIENCE)
        }
        ("POST", "/tenant/oauth2/v2.0/token") => {
            has("grant_type", "client_credentials")
                && has("scope", &format!("{ACR_AUDIENCE}/.default"))
                && has(
                    "client_assertion_type",
                    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
                )
                && has("client_assertion", POD_TOKEN)
        }
        _ => false,
    };
    if is_valid && has("client_id", "client") {
        json(
            200,
            &json!({"access_token": "canary-entra", "expires_in": "3599"}),
        )
    } else {
        json(
            400,
            &json!({"error": "invalid_request", "error_description": POD_TOKEN}),
        )
    }
}

/// ACR's exchange of a token of Entra ID.
fn acr(request: &MockRequest) -> MockResponse {
    let has = |name, value: &str| request.field(name).as_deref() == Some(value);
    let is_valid = request.path == "/oauth2/exchange"
        && has("grant_type", "access_token")
        && has("service", ACR)
        && has("access_token", "canary-entra");
    if is_valid {
        json(200, &json!({"refresh_token": "canary-refresh"}))
    } else {
        MockResponse::refusal(401)
    }
}

/// Settings for `name` at `registry`, with all identity services at `cloud`.
fn settings(
    name: &str,
    registry: &MockServer,
    cloud: &MockServer,
    more: &[(&str, &str)],
) -> UpstreamSettings {
    let url = cloud.url();
    let addresses = [
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", format!("{url}/")),
        ("AWS_ENDPOINT_URL_STS", format!("{url}/sts")),
        ("AWS_ENDPOINT_URL_ECR", url.clone()),
        ("GCE_METADATA_HOST", cloud.address().to_string()),
        ("AZURE_POD_IDENTITY_AUTHORITY_HOST", url.clone()),
        ("AZURE_AUTHORITY_HOST", format!("{url}/")),
    ];
    let addresses = addresses
        .iter()
        .map(|(name, value)| (*name, value.as_str()));
    let all = addresses.chain(more.iter().copied());
    let environment: Vec<_> = all
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    UpstreamSettings {
        cloud_identity: Some(CloudVariables::of(&environment)),
        ..UpstreamSettings::new(name.parse().unwrap(), registry.url(), 4)
    }
}

/// The identity for the registry of the settings' name, though a mock is at their URL.
fn identity(settings: &UpstreamSettings) -> (CloudIdentity, RegistryTransport) {
    let setup = UpstreamSetup::from(settings);
    let counts = UpstreamMetrics::new(&MetricsRegistry::default()).of(&settings.name);
    (
        CloudIdentity::of_host(&setup, settings.name.as_str()).unwrap(),
        RegistryTransport::new(&setup, None, counts).unwrap(),
    )
}

/// `user:password` of the last of three logins, of which two are concurrent.
async fn login(settings: UpstreamSettings) -> Result<String, String> {
    let (identity, transport) = identity(&settings);
    let _ = tokio::join!(identity.login(&transport), identity.login(&transport));
    assert!(!format!("{identity:?}").contains("canary"));
    match identity.login(&transport).await {
        Ok(RegistryCredential::Password { username, password }) => {
            Ok(format!("{username}:{}", password.reveal()))
        }
        other => Err(format!("{other:?}")),
    }
}

fn token_file() -> (tempfile::TempPath, String) {
    let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&file, POD_TOKEN).unwrap();
    let path = file.display().to_string();
    (file, path)
}

#[tokio::test]
async fn ecr_issues_one_password_for_the_keys_of_each_source() {
    let (registry, cloud) = (MockServer::start(acr), MockServer::start(aws_services));
    let ((_file, path), agent) = (token_file(), format!("{}/v1/credentials", cloud.url()));
    let sources: [(&[(&str, &str)], usize); 5] = [
        (&[], 4),
        (
            &[
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &agent),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN", POD_TOKEN),
            ],
            2,
        ),
        (
            &[
                ("AWS_WEB_IDENTITY_TOKEN_FILE", &path),
                ("AWS_ROLE_ARN", "arn:role"),
            ],
            2,
        ),
        (
            &[
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &agent),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &path),
            ],
            2,
        ),
        (
            &[
                ("AWS_ACCESS_KEY_ID", "ASIA1"),
                ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
                ("AWS_SESSION_TOKEN", SESSION_TOKEN),
            ],
            1,
        ),
    ];
    for (variables, requests) in sources {
        let before = cloud.seen().len();
        let login = login(settings(ECR, &registry, &cloud, variables)).await;
        assert_eq!(login.unwrap(), "AWS:canary-ecr", "{variables:?}");
        assert_eq!(cloud.seen().len() - before, requests, "{variables:?}");
    }
}

#[tokio::test]
async fn artifact_registry_gets_the_token_of_the_metadata_server() {
    let registry = MockServer::start(acr);
    let cloud = MockServer::start(google_services);
    let login = login(settings("us-docker.pkg.dev", &registry, &cloud, &[])).await;
    assert_eq!(login.unwrap(), "oauth2accesstoken:canary-google");
    assert_eq!(cloud.seen().len(), 1);
}

#[tokio::test]
async fn acr_exchanges_the_token_of_the_machine_or_of_the_pod() {
    let registry = MockServer::start(acr);
    let ((_file, path), client) = (token_file(), ("AZURE_CLIENT_ID", "client"));
    let pod = [
        client,
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_FEDERATED_TOKEN_FILE", &path),
    ];
    for (variables, method) in [(&[client][..], "GET"), (&pod[..], "POST")] {
        let cloud = MockServer::start(azure_services);
        let login = login(settings("acme.azurecr.io", &registry, &cloud, variables)).await;
        assert_eq!(login.unwrap(), ACR_LOGIN);
        assert!(matches!(&cloud.seen()[..], [one] if one.method == method));
    }
}

#[tokio::test]
async fn a_failure_names_its_step_without_a_secret_and_is_not_repeated_at_once() {
    let (_file, path) = token_file();
    let wrong_keys = [
        ("AWS_ACCESS_KEY_ID", "ASIA1"),
        ("AWS_SECRET_ACCESS_KEY", "canary-wrong"),
    ];
    let broken_keys = [
        wrong_keys[0],
        wrong_keys[1],
        ("AWS_SESSION_TOKEN", "canary\n"),
    ];
    let wrong_role = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &*path),
        ("AWS_ROLE_ARN", "arn:other"),
    ];
    let no_tenant = [("AZURE_FEDERATED_TOKEN_FILE", &*path)];
    let redirect: fn(&MockRequest) -> MockResponse =
        |_| MockResponse::new(302, "").with("location", "/elsewhere");
    let endless: fn(&MockRequest) -> MockResponse =
        |_| MockResponse::new(200, "canary".repeat(20_000));
    for (name, script, variables, expected) in [
        (
            "eu.gcr.io",
            redirect,
            &[][..],
            "metadata server answered 302",
        ),
        ("eu.gcr.io", endless, &[], "more than 64 KiB"),
        (
            ECR,
            aws_services,
            &wrong_keys,
            "400 Bad Request (InvalidSignatureException)",
        ),
        (ECR, aws_services, &broken_keys, "cannot sign"),
        (ECR, aws_services, &wrong_role, "STS answered 403"),
        (
            ECR,
            aws_services,
            &wrong_role[..1],
            "AWS_ROLE_ARN is missing",
        ),
        (
            ECR,
            aws_services,
            &[("AWS_EC2_METADATA_DISABLED", "true")],
            "AWS_EC2_METADATA_DISABLED is set",
        ),
        (
            ECR,
            aws_services,
            &[("AWS_CA_BUNDLE", &*path)],
            "AWS_CA_BUNDLE has no certificates",
        ),
        (ACR, azure_services, &[], "set AZURE_CLIENT_ID"),
        (
            ACR,
            azure_services,
            &[("AZURE_CLIENT_ID", "other")],
            "check that AZURE_CLIENT_ID",
        ),
        (
            "acme.azurecr.io",
            azure_services,
            &[],
            "service answered 400 Bad Request (invalid_request)",
        ),
        (
            "acme.azurecr.io",
            azure_services,
            &no_tenant,
            "AZURE_TENANT_ID is missing",
        ),
    ] {
        let (registry, cloud) = (MockServer::start(acr), MockServer::start(script));
        let text = login(settings(name, &registry, &cloud, variables))
            .await
            .unwrap_err();
        assert!(
            text.contains(expected) && !text.contains("canary"),
            "{text}"
        );
        assert!(cloud.seen().len() <= 1, "{expected}");
    }
}

/// A server that answers `status` and `body` to its request of number `at`, and else follows
/// `script`.
fn failing_once(
    script: fn(&MockRequest) -> MockResponse,
    at: usize,
    (status, body): (u16, &'static str),
) -> MockServer {
    MockServer::start(move |request| {
        if request.before == at {
            MockResponse::new(status, body)
        } else {
            script(request)
        }
    })
}

#[tokio::test]
async fn one_transient_failure_of_any_step_is_retried() {
    let (_file, path) = token_file();
    let role = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &*path),
        ("AWS_ROLE_ARN", "arn:role"),
    ];
    let client = [("AZURE_CLIENT_ID", "client")];
    let throttled = (
        400,
        r#"{"__type":"com.amazon.coral.availability#ThrottlingException"}"#,
    );
    let sts_throttled = (
        400,
        "<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>",
    );
    for (name, cloud, variables) in [
        (ECR, failing_once(aws_services, 0, (503, "")), &[][..]),
        (ECR, failing_once(aws_services, 2, (429, "")), &[]),
        (ECR, failing_once(aws_services, 3, throttled), &[]),
        (ECR, failing_once(aws_services, 0, sts_throttled), &role),
        (
            "eu.gcr.io",
            failing_once(google_services, 0, (503, "")),
            &[],
        ),
        (ACR, failing_once(azure_services, 0, (410, "")), &client),
    ] {
        let registry = failing_once(acr, 0, (429, ""));
        login(settings(name, &registry, &cloud, variables))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_service_that_stays_down_gets_four_requests() {
    let cloud = MockServer::start(|_| MockResponse::new(503, ""));
    let error = login(settings("eu.gcr.io", &cloud, &cloud, &[])).await;
    assert!(error.unwrap_err().contains("answered 503"));
    assert_eq!(cloud.seen().len(), 4);
}

#[tokio::test]
async fn a_container_service_without_a_token_is_not_replaced_by_the_instance() {
    let cloud = MockServer::start(aws_services);
    let agent = format!("{}/v1/credentials", cloud.url());
    let variables = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*agent)];
    let error = login(settings(ECR, &cloud, &cloud, &variables)).await;
    assert!(
        error
            .unwrap_err()
            .contains("credential service answered 403")
    );
    assert_eq!(cloud.seen().len(), 1);
}

#[tokio::test]
async fn a_slow_login_outlives_a_caller_that_gives_up() {
    let cloud = MockServer::start(aws_services);
    let slow = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", slow.local_addr().unwrap());
    let (identity, transport) = identity(&settings(
        ECR,
        &cloud,
        &cloud,
        &[("AWS_ENDPOINT_URL_ECR", &url)],
    ));
    let impatient = timeout(Duration::from_millis(500), identity.login(&transport));
    assert!(impatient.await.is_err());
    let forward = async {
        let (mut client, _) = slow.accept().await.unwrap();
        tokio::time::sleep(Duration::from_secs(6)).await;
        let mut server = tokio::net::TcpStream::connect(cloud.address())
            .await
            .unwrap();
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        std::future::pending().await
    };
    let login =
        tokio::select! { login = identity.login(&transport) => login, never = forward => never };
    assert!(login.is_ok() && cloud.seen().len() == 4, "{login:?}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_metadata_service_is_explained_by_the_hop_limit() {
    let cloud = MockServer::start(aws_services);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let variables = [("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*url)];
    let error = login(settings(ECR, &cloud, &cloud, &variables)).await;
    assert!(error.unwrap_err().contains("hop limit"));
}

#[test]
fn only_a_registry_of_a_cloud_gets_the_identity_and_only_if_asked() {
    let has_identity = |setup: &UpstreamSetup| {
        let origin = RegistryOrigin::new(&setup.settings.name, &setup.settings.url).unwrap();
        CloudIdentity::new(setup, &origin).is_some()
    };
    let (ecr, cache) = (format!("https://{ECR}"), "https://cache.example");
    for (name, url, expected) in [
        (ECR, &*ecr, true),
        ("docker.io", &*ecr, true),
        ("docker.io", cache, false),
        (ECR, cache, false),
        (ACR, "https://acme.azurecr.io:8443", false),
        ("eu.gcr.io", "http://127.0.0.1:5000", false),
    ] {
        let mut setup = UpstreamSetup::from(&UpstreamSettings::new(name.parse().unwrap(), url, 1));
        assert!(!has_identity(&setup) && !has_identity(&setup.of_mirror(&ecr)));
        setup.settings.cloud_identity = Some(CloudVariables::default());
        assert_eq!(has_identity(&setup), expected, "{name} at {url}");
        assert!(has_identity(&setup.of_mirror(&ecr)) && !has_identity(&setup.of_mirror(cache)));
    }
}

#[test]
fn a_login_is_renewed_early_and_outlasts_a_failed_renewal() {
    let start = Instant::now();
    let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
    let mut cache = CloudLoginCache::default();
    assert!(cache.begin_renewal(start) && !cache.begin_renewal(start));
    assert!(cache.longest_wait(start) >= Some(LOGIN_TIMEOUT));
    let login = CloudLogin {
        username: "user".to_owned(),
        password: Secret::new("password"),
        life: Duration::from_secs(20 * 60),
    };
    cache.record(start, Ok(login));
    assert!(!cache.begin_renewal(at(9)) && cache.begin_renewal(at(10)));
    assert_eq!(cache.longest_wait(at(10)), None);
    cache.record(at(10), Err("down".to_owned()));
    assert!(!cache.begin_renewal(at(10)) && cache.begin_renewal(at(11)));
    assert_eq!(cache.longest_wait(at(20)), Some(WAIT_AFTER_FAILURE));
    assert!(cache.get(at(19)).is_ok());
    assert_eq!(cache.get(at(20)).unwrap_err(), "down");
}

#[test]
fn mutated_replies_do_not_panic() {
    let good = [
        &br#"{"authorizationData":[{"authorizationToken":"QVdTOnB3","expiresAt":1.7e9}]}"#[..],
        br#"{"__type":"AccessDeniedException","errors":[{"code":"DENIED"}]}"#,
        b"<Code>Throttling</Code><AccessKeyId>A</AccessKeyId><SecretAccessKey>B</SecretAccessKey>",
    ];
    darner_mutate::each("cloud-replies", &good, |bytes| {
        aws::keys::of_sts_reply(bytes);
        assert!(request::error_code(bytes).is_none_or(|code| !code.contains(char::is_control)));
        let reply = serde_json::from_slice::<aws::EcrTokenReply>(bytes).ok();
        let login = reply.and_then(|reply| reply.login(Duration::ZERO));
        CloudLoginCache::default().record(Instant::now(), login.ok_or_else(String::new));
    });
}
