//! A client of the image service of Kubernetes' container runtime interface (`runtime.v1`): the
//! messages and fields that the tests use, by their published numbers.

use anyhow::{Context as _, Result};
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::ContainerdLogin;

/// `PullImageRequest`. Without `auth`, also `RemoveImageRequest` and `ImageStatusRequest`.
#[derive(Message)]
struct ImageRequest {
    #[prost(message, optional, tag = "1")]
    image: Option<ImageSpec>,
    #[prost(message, optional, tag = "2")]
    auth: Option<AuthConfig>,
}

#[derive(Message)]
struct ImageSpec {
    #[prost(string, tag = "1")]
    image: String,
}

#[derive(Message)]
struct AuthConfig {
    #[prost(string, tag = "1")]
    username: String,
    #[prost(string, tag = "2")]
    password: String,
}

#[derive(Message)]
struct PullImageResponse {
    #[prost(string, tag = "1")]
    image_ref: String,
}

#[derive(Message)]
struct ImageStatusResponse {
    #[prost(message, optional, tag = "1")]
    image: Option<()>,
}

/// Returns the runtime's reference of the image.
pub(super) async fn pull_image(
    channel: &Channel,
    image: &str,
    login: ContainerdLogin<'_>,
) -> Result<String> {
    let response: PullImageResponse = call(channel, "PullImage", image, login).await?;
    Ok(response.image_ref)
}

pub(super) async fn remove_image(channel: &Channel, image: &str) -> Result<()> {
    call(channel, "RemoveImage", image, None).await
}

pub(super) async fn has_image(channel: &Channel, image: &str) -> Result<bool> {
    let response: ImageStatusResponse = call(channel, "ImageStatus", image, None).await?;
    Ok(response.image.is_some())
}

async fn call<R: Message + Default + 'static>(
    channel: &Channel,
    method: &str,
    image: &str,
    login: ContainerdLogin<'_>,
) -> Result<R> {
    let request = ImageRequest {
        image: Some(ImageSpec {
            image: image.to_owned(),
        }),
        auth: login.map(|(username, password)| AuthConfig {
            username: username.to_owned(),
            password: password.to_owned(),
        }),
    };
    let path = format!("/runtime.v1.ImageService/{method}").parse()?;
    let mut client = Grpc::new(channel.clone());
    client.ready().await?;
    let response = client
        .unary(tonic::Request::new(request), path, ProstCodec::default())
        .await;
    Ok(response
        .with_context(|| format!("{method} {image}"))?
        .into_inner())
}
