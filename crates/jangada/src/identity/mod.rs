//! What a process knows apart from any log's entries: its configuration, its identity, its own
//! addresses and its peers. The networked runtime and the simulator both start from these.

pub(crate) mod addresses;
pub(crate) mod boots;
pub(crate) mod config;
pub(crate) mod forced;
pub(crate) mod keys;
pub(crate) mod own_state;
pub(crate) mod peers;
pub(crate) mod record;

pub use addresses::{Move, Moves, OwnAddresses};
pub use boots::Boots;
pub use forced::{Force, ForceCheck, LogEnd, force_single_member, own_list_entry};
pub use keys::create_identity;
pub use own_state::OwnState;
pub use peers::{Contacts, Directory};
pub use record::{LogStatus, OWN_STATE_FILES, StateRecord, is_disk_full};
