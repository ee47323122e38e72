//! Topic ids: those of the configuration, and those that are registered within one connection (6.5, 6.7).

use std::collections::HashMap;

use flotte_mqtt::ByteStr;
use flotte_mqtt::topic::TopicName;

use crate::Settings;
use crate::message::Topic;

/// The longest topic name, filter or client id. The gateway holds them in memory.
pub const NAME_BYTES_MAX: usize = 1_024;
/// 0 and 0xFFFF are reserved.
const ID_MAX: u16 = 0xFFFE;

/// The topic ids that all clients know in advance.
#[derive(Debug, Clone, Default)]
pub struct Predefined {
    names: HashMap<u16, ByteStr>,
    ids: HashMap<ByteStr, u16>,
}

impl Predefined {
    pub fn insert(&mut self, id: u16, name: &TopicName) {
        self.names.insert(id, name.text().clone());
        self.ids.insert(name.text().clone(), id);
    }

    /// The name of a topic that needs no registration: a predefined id or a valid short name.
    pub fn name(&self, topic: Topic) -> Option<ByteStr> {
        match topic {
            Topic::Registered(_) => None,
            Topic::Predefined(id) => self.names.get(&id).cloned(),
            Topic::Short(name) => valid_name(str::from_utf8(&name).ok()?),
        }
    }

    /// The inverse of [`Predefined::name`].
    pub(crate) fn topic(&self, name: &str) -> Option<Topic> {
        match self.ids.get(name) {
            Some(id) => Some(Topic::Predefined(*id)),
            None => name.as_bytes().try_into().ok().map(Topic::Short),
        }
    }
}

pub(crate) fn valid_name(text: &str) -> Option<ByteStr> {
    let name = TopicName::try_from(text).ok()?;
    (text.len() <= NAME_BYTES_MAX).then(|| name.text().clone())
}

/// The registered topics of one client, oldest first. Bounded by twice `topics_max`.
#[derive(Debug)]
pub(crate) struct Topics {
    entries: Vec<Entry>,
    last_id: u16,
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) id: u16,
    /// The client has been told the id.
    pub(crate) is_known: bool,
    /// The client asked for the id, so it stays. Other entries make room for newer ones.
    is_asked: bool,
    /// Messages use this id even if the topic has a predefined id or a short name.
    pub(crate) is_preferred: bool,
    name: Box<str>,
}

impl Topics {
    /// The first id follows `last_id`.
    pub(crate) fn after(last_id: u16) -> Self {
        let entries = Vec::new();
        Self { entries, last_id }
    }

    pub(crate) fn name(&self, id: u16) -> Option<ByteStr> {
        let entry = self.entries.iter().find(|entry| entry.id == id)?;
        ByteStr::try_from(&*entry.name).ok()
    }

    pub(crate) fn find(&mut self, name: &str) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| *entry.name == *name)
    }

    pub(crate) fn with_id(&mut self, id: u16) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    /// The entry for a name that the client asks for. `None` if it has too many.
    pub(crate) fn ask(&mut self, name: &str, settings: &Settings) -> Option<&mut Entry> {
        let asked = self.entries.iter().filter(|entry| entry.is_asked).count();
        if asked >= settings.topics_max {
            return self.find(name).filter(|entry| entry.is_asked);
        }
        let entry = self.find_or_add(name, settings)?;
        entry.is_asked = true;
        Some(entry)
    }

    /// The entry for the topic of a message to the client. `None` if the name is too long.
    pub(crate) fn offer(&mut self, name: &str, settings: &Settings) -> Option<&mut Entry> {
        if name.len() > NAME_BYTES_MAX {
            return None;
        }
        let offered = self.entries.iter().filter(|entry| !entry.is_asked).count();
        if offered >= settings.topics_max && self.find(name).is_none() {
            let oldest = self.entries.iter().position(|entry| !entry.is_asked)?;
            self.entries.remove(oldest);
        }
        self.find_or_add(name, settings)
    }

    /// Assumes that the client has forgotten all ids.
    pub(crate) fn forget(&mut self) {
        for entry in &mut self.entries {
            entry.is_known = false;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn find_or_add(&mut self, name: &str, settings: &Settings) -> Option<&mut Entry> {
        if self.find(name).is_some() {
            return self.find(name);
        }
        // Some clients keep predefined and registered ids in one table, so the two never share a number.
        let id = (0..ID_MAX).find_map(|_| {
            let id = self.last_id % ID_MAX + 1;
            self.last_id = id;
            let is_used = settings.predefined.names.contains_key(&id) || self.with_id(id).is_some();
            (!is_used).then_some(id)
        })?;
        self.entries.reserve_exact(1);
        self.entries.push(Entry {
            id,
            is_known: false,
            is_asked: false,
            is_preferred: false,
            name: name.into(),
        });
        self.entries.last_mut()
    }
}
