//! Finds the mount and the route of a path.

use std::sync::{Arc, LazyLock};

use super::host::hosted;
use super::recovery::is_about_snapshot;
use super::{Call, Pipeline, Route, routes};
use crate::builtin::REGISTRY;
use crate::logical::{Access, Backend, Class, Matched, Params, Remarks, Secondary, find_route};
use crate::vault::members::rollback;
use crate::vault::mounts::{MountEntry, MountStorage, MountTable, StoredMount, unserved};
use crate::vault::storage::Session;
use crate::vault::{Method, Request, Result, VaultError, identity};

/// The routes of each backend, in the order of [`REGISTRY`].
static BACKEND_ROUTES: LazyLock<Vec<Vec<Route>>> = LazyLock::new(|| {
    let routes = |backend: &Backend| (backend.routes)().into_iter().map(hosted).collect();
    REGISTRY.iter().map(routes).collect()
});

/// The routes of a mount, relative to it; `None` if Holdfast does not serve its type.
pub(super) fn routes_of(mount: &MountEntry) -> Option<&'static [Route]> {
    let Some(backend) = mount.backend() else {
        return routes::of_server(mount.kind());
    };
    let index = REGISTRY
        .iter()
        .position(|known| std::ptr::eq(known, backend))?;
    Some(&BACKEND_ROUTES[index])
}

/// What a path leads to. Whether it leads anywhere is disclosed only after authorization.
pub(super) struct Target {
    /// `None` for `sys/`, which works without the mount table, and for unmounted paths.
    pub(super) mount: Option<Arc<StoredMount>>,
    /// The part of the path that names the mount.
    pub(super) prefix: String,
    pub(super) matched: Option<Matched<'static, Call>>,
    routes: Option<&'static [Route]>,
    table: Option<Arc<MountTable>>,
}

impl Target {
    pub(super) async fn find(session: &Session, path: &str) -> Result<Self> {
        if let Some(target) = Self::system(path) {
            return Ok(target);
        }
        let table = MountTable::read(session).await?;
        let (mount, rest) = table
            .route(path)
            .map(|(mount, rest)| (Arc::clone(mount), rest))
            .unzip();
        let routes = mount.as_ref().and_then(|mount| routes_of(&mount.entry));
        let mut target = Self {
            mount,
            table: Some(table),
            ..Self::within(routes, path, rest.unwrap_or(path))
        };
        if let ("identity/", Some(matched)) = (target.prefix.as_str(), &mut target.matched) {
            identity::canonicalize(session, matched).await?;
        }
        Ok(target)
    }

    pub(super) fn system(path: &str) -> Option<Self> {
        let rest = path.strip_prefix("sys/")?;
        Some(Self::within(routes::of_server("system"), path, rest))
    }

    fn within(routes: Option<&'static [Route]>, path: &str, rest: &str) -> Self {
        Self {
            mount: None,
            prefix: path[..path.len() - rest.len()].to_owned(),
            matched: routes.and_then(|routes| find_route(routes, rest)),
            routes,
            table: None,
        }
    }

    /// What the client must present. An unknown path needs a token like any other.
    pub(super) fn access(&self, method: Method) -> Access {
        match &self.matched {
            _ if method == Method::Help => Access::AnyToken,
            Some(matched) => matched.route.access,
            None => Access::Token,
        }
    }

    pub(super) fn remarks(&self, request: &Request) -> Remarks {
        let matched = self
            .matched
            .as_ref()
            .filter(|_| request.method != Method::Help);
        let remarks =
            matched.and_then(|it| Some(it.route.declared.remarks(request, it.params.as_ref()?)));
        remarks.unwrap_or_default()
    }

    /// The route of `sys/` that the path names exactly.
    pub(super) fn system_route(&self) -> Option<&'static Route> {
        let matched = self.matched.as_ref().filter(|it| !it.has_extra_slash)?;
        (self.prefix == "sys/").then_some(matched.route)
    }

    /// See [`Secondary::PreferringToken`].
    pub(super) fn prefers_token(&self) -> bool {
        let route = self.system_route();
        route.is_some_and(|route| route.secondary == Secondary::PreferringToken)
    }

    /// Whether a backend serves the path, outside `identity/`.
    pub(super) fn is_backend(&self) -> bool {
        let mount = self.mount.as_ref();
        mount.is_some_and(|mount| mount.entry.backend().is_some())
            && !self.prefix.starts_with("identity/")
    }

    /// Whether its response has Vault's `mount_type` of `kv`. `vault proxy` caches such a response
    /// until an event replaces it, so only present secrets in storage that has events qualify.
    pub(super) fn is_cacheable(&self, session: &Session, request: &Request) -> bool {
        (self.mount.as_ref()).is_some_and(|it| it.entry.kind() == "kv")
            && session.reader.applied_term().is_some()
            && request.method == Method::Read
            && self.is_recoverable()
            && !is_about_snapshot(request)
    }

    pub(super) fn is_recoverable(&self) -> bool {
        self.matched
            .as_ref()
            .is_some_and(|matched| matched.route.is_recoverable)
    }

    /// The key, within the mount, of the entry that the path names.
    pub(super) fn storage_key(&self) -> Option<String> {
        let matched = self.matched.as_ref()?;
        Some(matched.route.storage_key?(matched.params.as_ref()?))
    }

    /// The same, also where the key depends on storage.
    pub(super) async fn locate(&self, session: &Session) -> Result<Option<String>> {
        if let Some((mount, matched)) = self.mount.as_ref().zip(self.matched.as_ref())
            && let Some((locate, params)) = matched.route.locate.zip(matched.params.as_ref())
        {
            let storage = MountStorage::of(Arc::new(session.clone()), &mount.entry);
            return locate(storage, params.clone()).await.map(Some);
        }
        Ok(self.storage_key())
    }

    /// All routes of the mount, or the reason why `path` has none.
    pub(super) fn routes(&self, path: &str) -> Result<&'static [Route]> {
        self.routes.ok_or_else(|| match (&self.mount, &self.table) {
            (Some(mount), _) => unserved::refusal(&mount.entry),
            (None, Some(table)) => table.no_route(path),
            (None, None) => VaultError::UnsupportedPath,
        })
    }

    pub(super) fn route(&self, path: &str) -> Result<(&'static Route, Params)> {
        self.routes(path)?;
        let found = self
            .matched
            .as_ref()
            .and_then(|matched| Some((matched.route, matched.params.clone()?)));
        found.ok_or(VaultError::UnsupportedPath)
    }
}

impl Pipeline {
    /// The view for one attempt, and the request's target in it.
    pub(super) async fn resolve(&self, request: &Request) -> Result<(Session, Target)> {
        let check_node = |target: &Target| match &target.matched {
            Some(matched) if matched.route.reads_on_active => {
                self.storage.refuse_on_standby(request)
            }
            // The mount may have changed since `is_for_any_node`.
            Some(matched)
                if request.method == Method::Update && !matched.route.updates_on_any_node =>
            {
                self.storage.refuse_on_standby(request)
            }
            _ => Ok(()),
        };
        if let Some(target) = Target::system(&request.path) {
            check_node(&target)?;
            // An unauthenticated handler applies its rate limit before it asks for a quorum.
            let session = match target.access(request.method) {
                Access::Unauthenticated => self.storage.local_session().await?,
                _ if request.path.starts_with(rollback::PATH) => {
                    self.storage.local_session().await?
                }
                _ if target.system_route().is_some_and(|it| it.is_about_node) => {
                    Box::pin(self.storage.first_session_here()).await?
                }
                _ => self.storage.first_session().await?,
            };
            return Ok((session, target));
        }
        if let Some(resolved) = self.resolve_tentatively(request).await {
            return Ok(resolved);
        }
        let session = self.storage.first_session().await?;
        let target = Target::find(&session, &request.path).await?;
        check_node(&target)?;
        if let Some(mount) = &target.mount
            && unserved::is_public(&mount.entry, &request.path[target.prefix.len()..])
        {
            target.routes(&request.path)?;
        }
        Ok((session, target))
    }

    /// Whether a standby may serve this write itself. It asks no quorum, because most writes are
    /// forwarded.
    pub(super) async fn is_for_any_node(&self, request: &Request) -> bool {
        if request.method != Method::Update || request.forwarded {
            return false;
        }
        let finding =
            async { Target::find(&self.storage.local_session().await?, &request.path).await };
        let matched = finding.await.ok().and_then(|target| target.matched);
        matched.is_some_and(|matched| matched.route.updates_on_any_node)
    }

    /// A tentative view and the request's target in it, if the request may use one. Only
    /// a secrets engine's handlers qualify, because they have no effect but their commit.
    async fn resolve_tentatively(&self, request: &Request) -> Option<(Session, Target)> {
        let is_write = matches!(
            request.method,
            Method::Update | Method::Patch | Method::Delete
        );
        if !is_write || is_about_snapshot(request) {
            return None;
        }
        let session = self.storage.tentative_session().await?;
        let target = Target::find(&session, &request.path).await.ok()?;
        let backend = target.mount.as_ref()?.entry.backend()?;
        let qualifies = matches!(backend.class, Class::Secrets(_))
            && target.access(request.method) == Access::Token;
        qualifies.then_some((session, target))
    }
}
