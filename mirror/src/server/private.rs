//! Assembles what private content needs: a separate store with separate downloads, so that it
//! cannot leak into the public ones.

use std::sync::Arc;

use darner_mirror_content::PrivateContent;
use darner_mirror_download::sharing::PrivateSharing;
use darner_mirror_download::sharing::offers::PrivateOffers;
use darner_mirror_download::{DownloadDependencies, Downloads, StoreKind};
use darner_mirror_name_lookup::access::PrivateAccess;
use darner_mirror_name_lookup::access::checker::AccessChecker;
use darner_service::metrics::MetricsRegistry;
use darner_service_identity::ProcessIdentity;
use darner_service_settings::Settings;

use crate::server::{MirrorStartError, open_at, options};

/// Creates the parts with the same limits as the `public` downloads; `None` if no private
/// content is kept.
pub(super) async fn open(
    settings: &Settings,
    identity: &ProcessIdentity,
    public: &DownloadDependencies,
    offers: PrivateOffers,
    metrics: &MetricsRegistry,
) -> Result<Option<PrivateContent>, MirrorStartError> {
    if settings.store.private_capacity == Some(0) {
        return Ok(None);
    }
    let path = settings.data_dir.join("private");
    let options = options(settings, path, settings.store.private_capacity);
    let store = open_at(options.beside(&public.store), metrics.clone()).await?;
    let access = PrivateAccess::new(store.clone()).map_err(MirrorStartError::Access)?;
    let credentials = access.credentials().clone();
    let checker = AccessChecker::new(
        Arc::new(access),
        public.upstreams.clone(),
        metrics,
        &public.shutdown,
    );
    let downloads = Downloads::new(DownloadDependencies {
        store,
        kind: StoreKind::Private(credentials),
        ..public.clone()
    });
    let links = checker.access().links().clone();
    let sharing = PrivateSharing::new(downloads.clone(), links, offers, identity.is_secure());
    Ok(Some(PrivateContent {
        checker,
        downloads,
        sharing,
    }))
}
