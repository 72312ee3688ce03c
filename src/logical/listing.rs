//! Paged lists and recursive scans.

use serde_json::json;

use super::{Method, Request, Response, Storage, VaultError, bad, data, keys, object};

/// Whether `request` is a SCAN, which travels as a list with the query parameter `scan`.
pub fn is_scan(request: &Request) -> bool {
    request.method == Method::List && request.query.get("scan").is_some_and(|scan| scan == "true")
}

/// The response for `names`, a page of the folder `prefix`. Only an empty folder is not
/// found; a page beyond the last name is empty.
pub async fn page_response(
    storage: &dyn Storage,
    prefix: &str,
    names: Vec<String>,
) -> Result<Response, VaultError> {
    let first = Page {
        limit: 1,
        ..Page::ALL
    };
    match names.is_empty() && !storage.list_page(prefix, &first).await?.is_empty() {
        true => Ok(data(object(json!({"keys": []})))),
        false => keys(names),
    }
}

/// How to list a folder whose names are stored in another form, such as encrypted.
pub struct NameCodec {
    /// A value that the backend replaces whenever it adds or removes a name. The server
    /// reuses the decoded names for as long as it is the same.
    pub version: Vec<u8>,
    /// Decodes a stored name; `None` if it is malformed.
    pub decode: Box<DecodeName>,
}

type DecodeName = dyn Fn(&str) -> Option<String> + Send + Sync;

impl NameCodec {
    /// The decoded names in order; `None` if one is malformed.
    pub fn sorted(&self, stored: &[String]) -> Option<Vec<String>> {
        let names = stored.iter().map(|name| (self.decode)(name));
        let mut names: Vec<String> = names.collect::<Option<_>>()?;
        names.sort_unstable();
        Some(names)
    }
}

/// The part of a sorted list that a client asked for.
#[derive(Clone, Debug)]
pub struct Page {
    /// The inclusive lower bound.
    pub from: String,
    /// The most names to return.
    pub limit: usize,
}

impl Page {
    /// Every name.
    pub const ALL: Self = Self {
        from: String::new(),
        limit: usize::MAX,
    };

    /// Up to `limit` names that sort after `name`.
    pub fn after(name: &str, limit: usize) -> Self {
        Self {
            from: format!("{name}\0"),
            limit,
        }
    }

    /// Reads `after` and `limit`. `page_max` is the limit of the client's policies, or 0.
    pub fn of(request: &Request, page_max: u64) -> Result<Self, VaultError> {
        let asked = match request.query.get("limit").map(String::as_str) {
            None | Some("" | "max") => 0,
            Some(text) => match text.parse::<i64>() {
                Ok(limit) => u64::try_from(limit).unwrap_or(0),
                Err(_) => return bad(format!("invalid limit {text:?}: expected an integer")),
            },
        };
        let limit = [asked, page_max]
            .into_iter()
            .filter(|limit| 0 < *limit)
            .min();
        let limit = limit
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX);
        Ok(
            match request.query.get("after").filter(|after| !after.is_empty()) {
                Some(after) => Self::after(after, limit),
                None => Self { limit, ..Self::ALL },
            },
        )
    }

    /// This page of `sorted`.
    pub fn take(&self, sorted: Vec<String>) -> Vec<String> {
        sorted
            .into_iter()
            .skip_while(|name| *name < self.from)
            .take(self.limit)
            .collect()
    }

    /// This page of the sorted paths in a tree. `list` returns a page of the names in one
    /// folder, and is called only for the folders that the page touches.
    pub async fn scan<F>(&self, list: impl Fn(String, Self) -> F) -> Result<Vec<String>, VaultError>
    where
        F: Future<Output = Result<Vec<String>, VaultError>>,
    {
        let (mut found, mut pending) = (Vec::new(), vec![String::new()]);
        while let Some(path) = pending.pop().filter(|_| found.len() < self.limit) {
            if !path.is_empty() && !path.ends_with('/') {
                found.push(path);
                continue;
            }
            let rest = self.from.strip_prefix(&path).unwrap_or_default();
            let page = Self {
                from: rest
                    .split_inclusive('/')
                    .next()
                    .unwrap_or_default()
                    .to_owned(),
                // The folder that contains the bound may have nothing beyond it.
                limit: (self.limit - found.len()).saturating_add(1),
            };
            let names = list(path.clone(), page).await?;
            let names = names.iter().rev().filter(|name| !name.is_empty());
            pending.extend(names.map(|name| [path.as_str(), name].concat()));
        }
        Ok(found)
    }
}
