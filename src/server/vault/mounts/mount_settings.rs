//! What can be set of a mount, when it is made and later (`…/tune`): how long leases
//! are, who sees it, which headers pass. Stored in OpenBao's fields, times in
//! nanoseconds; a field that says nothing is left out.

use serde_json::{Map, Value, json};

use crate::logical::fields::seconds_of as seconds;
use crate::logical::{Access, Context, Credential, Fields, Route, bad};
use crate::membership::GoDuration;
use crate::vault::mounts::MountEntry;
use crate::vault::{Settings, VaultError, object};

const NANOSECONDS: u64 = 1_000_000_000;
/// What Go can hold, in seconds.
const SECONDS_MAX: u64 = i64::MAX as u64 / NANOSECONDS;

const LEASES: [&str; 2] = ["default_lease_ttl", "max_lease_ttl"];
const VISIBILITY: &str = "listing_visibility";
const TOKEN_TYPE: &str = "token_type";
const LOCKOUT: &str = "user_lockout_config";
/// Lists of texts.
const LISTS: [&str; 4] = [
    "audit_non_hmac_request_keys",
    "audit_non_hmac_response_keys",
    "passthrough_request_headers",
    "allowed_response_headers",
];
/// By the number that is stored.
const TOKEN_TYPES: [&str; 5] = [
    "default-service",
    "service",
    "batch",
    "default-service",
    "default-batch",
];
const TOKEN_TYPE_DEFAULT: usize = 3;

/// Mounts that belong to the server.
const UNTUNABLE: [&str; 3] = ["sys/", "cubbyhole/", "identity/"];

/// In the API, stored, and whether it is a time.
const LOCKOUTS: [(&str, &str, bool); 3] = [
    ("lockout_threshold", "lockout_threshold", false),
    ("lockout_duration", "lockout_duration", true),
    (
        "lockout_counter_reset_duration",
        "lockout_counter_reset",
        true,
    ),
];

impl MountEntry {
    /// As `sys/mounts` shows it.
    pub(in crate::vault) fn shown_settings(&self) -> Map<String, Value> {
        let mut shown = object(json!({
            "default_lease_ttl": self.setting_seconds("default_lease_ttl"),
            "force_no_cache": self.setting("force_no_cache") == Some(&json!(true)),
            "max_lease_ttl": self.setting_seconds("max_lease_ttl"),
        }));
        shown.extend(self.other_settings());
        if let Some(lockout) = self.shown_lockout() {
            shown.insert(LOCKOUT.to_owned(), Value::Object(lockout));
        }
        shown
    }

    /// As `…/tune` shows it.
    pub(in crate::vault) fn tuning(&self, server: &Settings) -> Map<String, Value> {
        let mut tuning = object(json!({
            "default_lease_ttl": self.default_lease_seconds(server),
            "description": self.description(),
            "force_no_cache": self.setting("force_no_cache") == Some(&json!(true)),
            "max_lease_ttl": self.max_lease_seconds(server),
        }));
        tuning.extend(self.other_settings());
        tuning.extend(self.shown_lockout().unwrap_or_default());
        let options = self.options();
        if options
            .as_object()
            .is_some_and(|options| !options.is_empty())
        {
            tuning.insert("options".to_owned(), options);
        }
        tuning
    }

    /// Whether strangers may know of it.
    pub(in crate::vault) fn is_visible_to_strangers(&self) -> bool {
        self.setting(VISIBILITY) == Some(&json!("unauth"))
    }

    fn other_settings(&self) -> Map<String, Value> {
        let names = LISTS.iter().chain([&VISIBILITY]);
        let named =
            names.filter_map(|name| Some(((*name).to_owned(), self.setting(name)?.clone())));
        let mut settings: Map<String, Value> = named.collect();
        if self.table.is_auth() {
            let stored = self.setting(TOKEN_TYPE).and_then(Value::as_u64);
            let stored = stored.and_then(|stored| usize::try_from(stored).ok());
            let name = TOKEN_TYPES.get(stored.unwrap_or(TOKEN_TYPE_DEFAULT));
            settings.insert(TOKEN_TYPE.to_owned(), json!(name));
        }
        settings
    }

    /// Whether a login that asks for the stored token type `asked` gets a batch token.
    pub(in crate::vault) fn gives_batch_tokens(&self, asked: u8) -> bool {
        let stored = self.setting(TOKEN_TYPE).and_then(Value::as_u64);
        let stored = stored.and_then(|stored| TOKEN_TYPES.get(usize::try_from(stored).ok()?));
        match (stored, TOKEN_TYPES.get(usize::from(asked))) {
            (Some(&"service"), _) => false,
            (Some(&"batch"), _) => true,
            (Some(&"default-batch"), asked) => asked != Some(&"service"),
            (_, asked) => asked == Some(&"batch"),
        }
    }

    fn shown_lockout(&self) -> Option<Map<String, Value>> {
        let lockout = self.setting(LOCKOUT)?;
        let number = |name: &str| lockout.get(name).and_then(Value::as_u64).unwrap_or(0);
        let shown = LOCKOUTS.iter().map(|(name, stored, is_time)| {
            let divisor = if *is_time { NANOSECONDS } else { 1 };
            (format!("user_{name}"), json!(number(stored) / divisor))
        });
        let is_off = lockout.get("disable_lockout") == Some(&json!(true));
        let is_off = [("user_lockout_disable".to_owned(), json!(is_off))];
        Some(shown.chain(is_off).collect())
    }

    /// With what a request to tune it says.
    pub(in crate::vault) fn tuned(self, body: &Map<String, Value>) -> Result<Self, VaultError> {
        let path = self.api_path();
        let refuses = |name: &&String| {
            let is_known = LEASES.contains(&name.as_str())
                || LISTS[2..].contains(&name.as_str())
                || [VISIBILITY, TOKEN_TYPE, LOCKOUT, "description", "options"]
                    .contains(&name.as_str());
            is_known && UNTUNABLE.contains(&path.as_str())
        };
        if let Some(name) = body.keys().find(refuses) {
            return bad(format!("cannot tune parameter {name} of {path}"));
        }
        let mut config = self.settings();
        for name in LEASES {
            match body.get(name).map(lease).transpose()?.flatten() {
                None => {}
                Some(0) => {
                    config.remove(name);
                }
                Some(seconds) => {
                    config.insert(name.to_owned(), json!(seconds * NANOSECONDS));
                }
            }
        }
        let [default, max] = LEASES.map(|name| config.get(name).and_then(Value::as_u64));
        if let (Some(default), Some(max)) = (default, max)
            && max < default
        {
            let [max, default] = [max, default].map(|time| time / NANOSECONDS);
            return bad(format!(
                "backend max lease TTL of {max} would be less than backend default lease TTL of \
                 {default}"
            ));
        }
        self.set_others(&mut config, body)?;
        let options = tuned_options(self.options(), body.get("options"))?;
        let tuned = match body.get("description") {
            None | Some(Value::Null) => self,
            Some(_) => {
                let description = Fields::of(Some(body)).text("description")?;
                self.with("description", json!(description))
            }
        };
        Ok(tuned
            .with("options", options)
            .with("config", Value::Object(config)))
    }

    /// With the settings that a new mount is given.
    pub(in crate::vault) fn configured(self, given: Option<&Value>) -> Result<Self, VaultError> {
        let nothing = Map::new();
        let given = given.and_then(Value::as_object).unwrap_or(&nothing);
        let mut config = self.settings();
        let mut leases = [0; 2];
        for (position, name) in LEASES.into_iter().enumerate() {
            let asked = given.get(name).map(lease).transpose();
            let asked = asked.map_err(|error| {
                let kind = name.split('_').next().unwrap_or_default();
                VaultError::BadRequest(format!("unable to parse {kind} TTL: {error}"))
            })?;
            leases[position] = asked.flatten().unwrap_or(0);
            if 0 < leases[position] {
                config.insert(name.to_owned(), json!(leases[position] * NANOSECONDS));
            }
        }
        if 0 < leases[1] && leases[1] < leases[0] {
            return bad("given default lease TTL greater than given max lease TTL");
        }
        if given.get("force_no_cache") == Some(&json!(true)) {
            config.insert("force_no_cache".to_owned(), json!(true));
        }
        self.set_others(&mut config, given)?;
        Ok(self.with("config", Value::Object(config)))
    }

    /// What is set in the same way before and after.
    fn set_others(
        &self,
        config: &mut Map<String, Value>,
        given: &Map<String, Value>,
    ) -> Result<(), VaultError> {
        for name in LISTS {
            if let Some(texts) = given.get(name).and_then(texts) {
                set(config, name, json!(texts), texts.is_empty());
            }
        }
        if let Some(Value::String(visibility)) = given.get(VISIBILITY) {
            if !["", "hidden", "unauth"].contains(&visibility.as_str()) {
                return bad(format!("invalid listing_visibility {visibility}"));
            }
            set(config, VISIBILITY, json!(visibility), visibility.is_empty());
        }
        if let Some(Value::String(name)) = given.get(TOKEN_TYPE) {
            let number = self.token_type(name)?;
            set(config, TOKEN_TYPE, json!(number), false);
        }
        match given.get(LOCKOUT).and_then(Value::as_object) {
            Some(lockout) if !lockout.is_empty() => self.set_lockout(config, lockout),
            _ => Ok(()),
        }
    }

    fn token_type(&self, name: &str) -> Result<usize, VaultError> {
        if !self.table.is_auth() {
            return bad("'token_type' can only be modified on auth mounts");
        }
        if self.kind() == "token" {
            return bad("'token_type' cannot be set for 'token' or 'ns_token' auth mounts");
        }
        if name.is_empty() {
            return Ok(TOKEN_TYPE_DEFAULT);
        }
        match TOKEN_TYPES.iter().rposition(|known| *known == name) {
            Some(number) => Ok(number),
            None => bad("invalid value for 'token_type'"),
        }
    }

    fn set_lockout(
        &self,
        config: &mut Map<String, Value>,
        given: &Map<String, Value>,
    ) -> Result<(), VaultError> {
        let can_be_guessed = |route: &Route<Context>| {
            matches!(
                route.access,
                Access::Login(Credential::Password(_) | Credential::Secret(_))
            )
        };
        if !self
            .backend()
            .is_some_and(|backend| (backend.routes)().iter().any(can_be_guessed))
        {
            return bad(format!(
                "tuning of user lockout configuration for auth type {:?} not allowed",
                self.kind()
            ));
        }
        let stored = config.get(LOCKOUT).and_then(Value::as_object);
        let mut lockout = stored.cloned().unwrap_or_default();
        for (name, stored, is_time) in LOCKOUTS {
            let Some(value) = given.get(name).filter(|value| **value != json!("")) else {
                continue;
            };
            let number = match is_time {
                true => lease(value)?.unwrap_or(0) * NANOSECONDS,
                false => seconds(value).ok_or_else(|| {
                    let text = "unable to parse user lockout threshold";
                    VaultError::BadRequest(text.to_owned())
                })?,
            };
            set(&mut lockout, stored, json!(number), number == 0);
        }
        let fields = Fields::of(Some(given));
        if let Some(is_off) = fields.boolean("lockout_disable")? {
            set(&mut lockout, "disable_lockout", json!(true), !is_off);
        }
        config.insert(LOCKOUT.to_owned(), Value::Object(lockout));
        Ok(())
    }
}

fn set(fields: &mut Map<String, Value>, name: &str, value: Value, says_nothing: bool) {
    match says_nothing {
        true => fields.remove(name),
        false => fields.insert(name.to_owned(), value),
    };
}

/// Seconds; 0 for what the server has set, `None` for no change.
fn lease(given: &Value) -> Result<Option<u64>, VaultError> {
    match given {
        Value::Null => return Ok(None),
        Value::String(text) if text.is_empty() => return Ok(None),
        Value::String(text) if text == "system" => return Ok(Some(0)),
        _ => {}
    }
    match seconds(given) {
        Some(seconds) if seconds <= SECONDS_MAX => Ok(Some(seconds)),
        Some(_) => bad("the duration is too long"),
        None => {
            let text = given.as_str().map(GoDuration::parse);
            match text {
                Some(Err(error)) => bad(error.to_string()),
                _ => bad("could not parse duration from input"),
            }
        }
    }
}

/// Of a list, or of a text with commas.
fn texts(given: &Value) -> Option<Vec<String>> {
    let texts: Vec<String> = match given {
        Value::Array(texts) => {
            let texts = texts.iter().filter_map(Value::as_str);
            texts.map(str::to_owned).collect()
        }
        Value::String(text) => text.split(',').map(|text| text.trim().to_owned()).collect(),
        _ => return None,
    };
    Some(texts.into_iter().filter(|text| !text.is_empty()).collect())
}

/// An empty value removes an option. The engine's version can only rise.
fn tuned_options(present: Value, given: Option<&Value>) -> Result<Value, VaultError> {
    let Some(given) = given
        .and_then(Value::as_object)
        .filter(|given| !given.is_empty())
    else {
        return Ok(present);
    };
    let mut options = present.as_object().cloned().unwrap_or_default();
    for (name, value) in given {
        let text = match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        match (name.as_str(), text.as_str()) {
            // Version 1 would expose the engine's internal entries.
            ("version", "1") if present["version"] == "2" => {
                return bad("cannot downgrade mount from version 2");
            }
            ("version", "1" | "2") => {}
            ("version", _) => return bad(format!("invalid version provided: {text}")),
            _ => {}
        }
        set(&mut options, name, json!(text), text.is_empty());
    }
    Ok(Value::Object(options))
}
