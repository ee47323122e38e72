//! A user in one allocation. It is compared by its name alone.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

use flotte_proto::UserRecord;
use prost::Message as _;

/// The encoded record. It begins with the name: a tag of one byte, the length, and the text.
#[derive(Clone)]
pub(crate) struct PackedUser(Arc<[u8]>);

impl PackedUser {
    /// The name must not be empty.
    pub(crate) fn new(user: &UserRecord) -> Self {
        Self(user.encode_to_vec().into())
    }

    pub(crate) fn unpack(&self) -> UserRecord {
        UserRecord::decode(&*self.0).expect("this process has encoded it")
    }

    fn name(&self) -> &[u8] {
        let mut rest = &self.0[1..];
        let length = prost::decode_length_delimiter(&mut rest).expect("the name comes first");
        &rest[..length]
    }
}

/// Shows no hash.
impl std::fmt::Debug for PackedUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        String::from_utf8_lossy(self.name()).fmt(f)
    }
}

impl Borrow<[u8]> for PackedUser {
    fn borrow(&self) -> &[u8] {
        self.name()
    }
}

impl Ord for PackedUser {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name().cmp(other.name())
    }
}

impl PartialOrd for PackedUser {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PackedUser {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

impl Eq for PackedUser {}
