//! Takes a key and a value from a JSON object.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use evenkeel_protocol::TTL_MS;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::selection::{Format, NAMES_SHOWN_MAX, name_list};
use crate::import::item::json_problem;

/// How many levels of nested fields an error lists.
const LEVELS_SHOWN_MAX: usize = 3;

/// The flags with which Consul's clients mark a lock and a semaphore. `consul kv export` shows no other sign of a session.
const CONSUL_SESSION_FLAGS: [u64; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

/// A key and a value, or what is wrong with the object.
type Pair = Result<(Bytes, Bytes), String>;

/// The members of an object, each as it was written.
pub struct Object<'a> {
    text: &'a str,
    fields: BTreeMap<String, &'a RawValue>,
    /// The names that occur more than once, with different values.
    ambiguous: BTreeSet<String>,
}

impl<'a> Visitor<'a> for Object<'a> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<Members: MapAccess<'a>>(mut self, mut members: Members) -> Result<Self, Members::Error> {
        while let Some((name, value)) = members.next_entry::<String, &RawValue>()? {
            if self.fields.get(&name).is_some_and(|earlier| earlier.get() != value.get()) {
                self.ambiguous.insert(name.clone());
            }
            self.fields.insert(name, value);
        }
        Ok(self)
    }
}

impl<'a> Object<'a> {
    /// Parses one JSON value, which must be an object.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        let empty = Self { text, fields: BTreeMap::new(), ambiguous: BTreeSet::new() };
        serde_json::Deserializer::from_str(text).deserialize_map(empty).map_err(not_json)
    }

    fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    /// Whether this is the first line of a backup.
    pub fn begins_a_backup(&self) -> bool {
        self.has("evenkeelBackup")
    }

    /// Whether this is the cursor with which `evenkeel list --positions` ends.
    pub fn is_list_cursor(&self) -> bool {
        self.fields.len() == 1 && self.has("positions")
    }

    /// The store whose exports have such objects.
    pub fn origin(&self) -> Option<Format> {
        let has_key = self.has("key") || self.has("keyBase64");
        let is_number = |name| self.find(name).is_some_and(|given| given.parse::<u64>().is_ok());
        if (self.has("header") && self.has("kvs")) || (has_key && self.has("mod_revision")) {
            Some(Format::Etcd)
        } else if (has_key && self.has("value") && is_number("flags"))
            || (self.has("Key") && self.has("Value") && is_number("Flags"))
        {
            Some(Format::Consul)
        } else if (has_key && self.has("partitionId") && self.has("version")) || self.is_list_cursor() {
            Some(Format::Evenkeel)
        } else {
            None
        }
    }

    /// A member whose array begins with an object that has the field `key`.
    pub fn array_with(&self, key: &str) -> Option<&str> {
        let first = |array: &'a str| {
            serde_json::Deserializer::from_str(array.strip_prefix('[')?).into_iter::<&RawValue>().next()?.ok()
        };
        self.fields.iter().find_map(|(name, field)| {
            Self::parse(first(field.get())?.get()).ok()?.find(key).map(|_| name.as_str())
        })
    }

    /// The key from the field `key`, and the value from the field `value` or else the whole object.
    pub fn select(&self, key: &str, value: Option<&str>) -> Pair {
        let bad_key =
            |found| Err(format!("field {key:?} is {found}; a key is a non-empty string or a number"));
        let found = self.require(key)?;
        match found.as_bytes() {
            b"\"\"" => bad_key("empty"),
            b"null" => bad_key("null"),
            b"true" | b"false" => bad_key("true or false"),
            [b'[', ..] => bad_key("a list"),
            [b'{', ..] => bad_key("an object"),
            _ => Ok((content(found)?, content(value.map_or(Ok(self.text), |value| self.require(value))?)?)),
        }
    }

    /// etcd encodes both, and leaves an empty value out.
    pub fn of_etcd(&self) -> Pair {
        let value = if self.has("value") { self.decoded("value")? } else { Bytes::new() };
        Ok((self.decoded("key")?, value))
    }

    /// Consul encodes only the value. Its HTTP API begins the names with capitals.
    pub fn of_consul(&self) -> Pair {
        let (key, value) = self.export_fields();
        let value = if self.require(value)? == "null" { Bytes::new() } else { self.decoded(value)? };
        Ok((self.string(key)?.into(), value))
    }

    /// The names of an export's fields for the key and the value.
    pub fn export_fields(&self) -> (&'static str, &'static str) {
        if self.has("Key") { ("Key", "Value") } else { ("key", "value") }
    }

    /// A field that this store's exports encode, and that is not Base64 here. Other tools write such files in plain text.
    pub fn unencoded(&self, format: Option<Format>) -> Option<&'static str> {
        let (key, value) = self.export_fields();
        let encoded = match format? {
            Format::Etcd => vec![key, value],
            Format::Consul => vec![value],
            _ => return None,
        };
        let is_given = |name: &str| self.find(name).is_some_and(|given| given != "null");
        encoded.into_iter().find(|name| is_given(name) && self.decoded(name).is_err())
    }

    /// Whether Consul's value is a word or a number, such as `true` or `8080`, that is Base64 only of binary data.
    pub fn has_accidental_base64(&self, decoded: &[u8]) -> bool {
        let written = self.find(self.export_fields().1).unwrap_or_default().trim_matches('"');
        let is_plain = written.bytes().all(|byte| byte.is_ascii_lowercase())
            || written.bytes().all(|byte| byte.is_ascii_digit());
        is_plain && std::str::from_utf8(decoded).is_err()
    }

    /// `evenkeel list` encodes only what is not text.
    pub fn of_evenkeel(&self) -> Pair {
        if self.has("event") {
            return Err("a change from `evenkeel watch`, not a record from `evenkeel list`".to_owned());
        }
        let bytes = |name, encoded| {
            if self.has(encoded) { self.decoded(encoded) } else { self.string(name).map(Bytes::from) }
        };
        Ok((bytes("key", "keyBase64")?, bytes("value", "valueBase64")?))
    }

    /// The TTL that `evenkeel list` shows, or 0.
    pub fn ttl_ms(&self) -> Result<u64, String> {
        let given = if self.has("ttlMs") { self.require("ttlMs")? } else { "0" };
        if ["null", "0"].contains(&given) {
            return Ok(0);
        }
        given.parse().ok().filter(|ttl_ms| TTL_MS.contains(ttl_ms)).ok_or_else(|| {
            format!("field \"ttlMs\" is not a whole number from {} to {}", TTL_MS.start(), TTL_MS.end())
        })
    }

    /// Whether this is a record of an export that would expire in its own store.
    pub fn expires(&self, format: Option<Format>) -> bool {
        let is_set = |name| self.find(name).is_some_and(|given| !["null", "0", "\"\""].contains(&given));
        match format {
            Some(Format::Etcd) => is_set("lease"),
            Some(Format::Consul) => is_set("Session") || CONSUL_SESSION_FLAGS.contains(&self.consul_flags()),
            Some(Format::Evenkeel) => is_set("ttlMs"),
            _ if is_set("Session") && self.origin() == Some(Format::Consul) => true,
            _ => is_set("ttlMs") && self.origin() == Some(Format::Evenkeel),
        }
    }

    /// Whether an application has stored a number beside this value in Consul.
    pub fn has_own_consul_flags(&self) -> bool {
        let flags = self.consul_flags();
        flags != 0 && !CONSUL_SESSION_FLAGS.contains(&flags)
    }

    fn consul_flags(&self) -> u64 {
        self.find("flags").or_else(|| self.find("Flags")).and_then(|flags| flags.parse().ok()).unwrap_or(0)
    }

    fn string(&self, name: &str) -> Result<String, String> {
        serde_json::from_str(self.require(name)?).map_err(|_| format!("field {name:?} is not a string"))
    }

    fn decoded(&self, name: &str) -> Result<Bytes, String> {
        let decoded = STANDARD.decode(self.string(name)?);
        decoded.map(Bytes::from).map_err(|_| format!("field {name:?} is not base64"))
    }

    fn require(&self, path: &str) -> Result<&'a str, String> {
        match self.look_up(path) {
            Some((found, false)) => Ok(found),
            Some((_, true)) => Err(format!("field {path:?} occurs twice, with different values; remove one")),
            None => Err(format!("no field {path:?}; it has {}", self.field_list())),
        }
    }

    /// The last value of a field.
    pub fn find(&self, path: &str) -> Option<&'a str> {
        self.look_up(path).map(|(found, _)| found)
    }

    /// Also returns whether the path is ambiguous. A field whose own name has a dot wins over a nested one.
    fn look_up(&self, path: &str) -> Option<(&'a str, bool)> {
        let own = |name: &str| Some((self.fields.get(name)?.get(), self.ambiguous.contains(name)));
        own(path).or_else(|| {
            path.match_indices('.').find_map(|(dot, _)| {
                let (outer, is_outer_ambiguous) = own(&path[..dot])?;
                let (found, is_ambiguous) = Self::parse(outer).ok()?.look_up(&path[dot + 1..])?;
                Some((found, is_outer_ambiguous || is_ambiguous))
            })
        })
    }

    /// The fields as `--key` takes them, for a message.
    pub fn field_list(&self) -> String {
        name_list(self.paths(LEVELS_SHOWN_MAX))
    }

    /// Returns one more than a message shows, so that it can tell that there are more.
    fn paths(&self, levels: usize) -> Vec<String> {
        let mut paths = Vec::new();
        for (name, field) in self.fields.iter().take(NAMES_SHOWN_MAX + 1) {
            match Self::parse(field.get()) {
                Ok(inner) if levels > 1 && !inner.fields.is_empty() => {
                    paths.extend(inner.paths(levels - 1).iter().map(|path| format!("{name}.{path}")));
                }
                _ => paths.push(name.clone()),
            }
        }
        paths.truncate(NAMES_SHOWN_MAX + 1);
        paths
    }
}

/// The text of a string, and anything else as it was written: parsing would round large numbers.
pub fn content(json: &str) -> Result<Bytes, String> {
    if json.starts_with('"') {
        serde_json::from_str::<String>(json).map(Bytes::from).map_err(not_json)
    } else {
        Ok(Bytes::copy_from_slice(json.as_bytes()))
    }
}

fn not_json(error: serde_json::Error) -> String {
    format!("not JSON: {}", json_problem(&error))
}
