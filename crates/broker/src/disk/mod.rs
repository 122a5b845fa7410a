//! The broker's data directory: [`location`] checks its path, [`open`] opens its WAL and state database,
//! [`layout`] checks it against the configuration until [`map_cache`] has a map, [`inventory`] lists its replicas,
//! [`marks`] remembers which of them are not voters, [`free_space`] keeps the disk from filling, and [`vanished`]
//! notices when the directory disappears.

pub mod flow_control;
pub mod free_space;
pub mod inventory;
pub mod layout;
pub mod location;
pub mod map_cache;
pub mod marks;
pub mod open;
pub mod pin_file;
pub mod revoked_tokens;
pub mod shares;
pub mod vanished;
