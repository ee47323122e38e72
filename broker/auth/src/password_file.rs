//! Reads a password file of `user:hash` lines into a table, and caches verified passwords. An invalid line locks out only its own
//! user.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotte_proto::{Login, LoginsRequest, LoginsResponse};
use flotte_text::text_file;
use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::hash::{Hash, HashError, hash_new};
use crate::problem::{Problem, shown};
use crate::summary::{UsersSummary, short_digest};

/// Enough for about a million users. More users belong in a database.
pub const FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The longest user name of MQTT.
const USER_BYTES_MAX: usize = 65_535;
/// The maximum number of errors reported per file.
const PROBLEMS_MAX: usize = 10;
/// Longer passwords are not cached, because hashing them for the cache lookup would block an async worker.
pub(crate) const REMEMBERED_PASSWORD_BYTES_MAX: usize = 1024;
/// Logins in one answer to another node. The answers share a stream with consensus, so they stay small.
pub(crate) const PAGE_LOGINS_MAX: usize = 256;

/// The users of a password file. Replaced as a whole by a reload.
pub struct PasswordTable {
    users: Vec<User>,
    by_name: HashMap<Arc<str>, u32, foldhash::quality::RandomState>,
    /// Users whose line is invalid. Such a line accepts no password.
    refused: HashSet<Box<str>, foldhash::quality::RandomState>,
    /// The first few errors in the file.
    problems: Vec<Problem<ProblemKind>>,
    /// The random key that chooses the stand-ins of unknown names. It never leaves this process.
    secret: [u8; 32],
    /// A random number. Other nodes name it with their position in `cached`.
    id: u64,
    /// The indexes of the users with a cached password, oldest first. Each user appears at most once.
    cached: Mutex<Vec<u32>>,
}

struct User {
    name: Arc<str>,
    hash: Hash,
    /// The digest of the first verified password. It saves the slow hash when many clients reconnect.
    verified: OnceLock<[u8; 32]>,
}

impl User {
    /// The user's hash salts the digest. So the digest is valid at every node with the same hash, and at no other.
    fn digest(&self, password: &[u8]) -> [u8; 32] {
        sha256(&[b"password", self.hash.as_bytes(), password])
    }

    fn fingerprint(&self) -> [u8; 32] {
        sha256(&[b"hash", self.hash.as_bytes()])
    }
}

/// The user to verify against. An unknown name gets a stand-in user, so that both cases take the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    at: u32,
    known: bool,
}

/// Why a password file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PasswordFileError {
    #[error("password file {}: {reason}", path.display())]
    Unreadable { path: PathBuf, reason: String },
    #[error("password file {}: {}", path.display(), shown(problems))]
    Malformed {
        path: PathBuf,
        problems: Vec<Problem<ProblemKind>>,
    },
    #[error("cannot generate random numbers: {0}")]
    Random(String),
}

/// The parsed content of a file.
#[derive(Default)]
struct Entries {
    users: Vec<User>,
    refused: HashSet<Box<str>, foldhash::quality::RandomState>,
    /// At most [`PROBLEMS_MAX`].
    problems: Vec<Problem<ProblemKind>>,
}

/// What can be wrong with a line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProblemKind {
    #[error("not a `user:hash` line")]
    NoColon,
    #[error("no user name, or one that is too long")]
    UserName,
    #[error("user {user:?} is already defined in line {first}, which takes precedence")]
    Twice { user: Box<str>, first: usize },
    #[error("the user name is not valid UTF-8: save the file as UTF-8")]
    Letter,
    #[error("user {user:?} cannot log in: {error}")]
    Hash { user: Box<str>, error: HashError },
}

impl PasswordTable {
    /// What nodes compare. The order of the lines does not count. Takes linear time.
    pub fn summary(&self) -> UsersSummary {
        let mut summary = UsersSummary::default();
        for user in &self.users {
            let name = user.name.as_bytes();
            summary.count += 1;
            summary.names ^= short_digest(&[name]);
            summary.hashes ^= short_digest(&[name, b":", user.hash.as_bytes()]);
        }
        summary
    }

    /// Each name with its hash.
    pub(crate) fn hashes(&self) -> impl Iterator<Item = (&str, &Hash)> {
        self.users.iter().map(|user| (&*user.name, &user.hash))
    }

    /// Reads a file; blocks. Invalid lines are logged and returned by [`PasswordTable::problems`]. They make the whole file
    /// invalid only if no line names a user.
    pub fn read(path: &Path) -> Result<Self, PasswordFileError> {
        let unreadable = |reason: String| PasswordFileError::Unreadable {
            path: path.to_owned(),
            reason,
        };
        let text = text_file::read_lines(path, FILE_BYTES_MAX);
        let entries = parse(&text.map_err(|error| unreadable(error.to_string()))?);
        if entries.names_nobody() {
            return Err(PasswordFileError::Malformed {
                path: path.to_owned(),
                problems: entries.problems,
            });
        }
        for problem in &entries.problems {
            tracing::warn!(file = %path.display(), line = problem.line, why = %problem.why, "a line of the password file is ignored");
        }
        Self::new(entries)
    }

    fn new(entries: Entries) -> Result<Self, PasswordFileError> {
        let Entries {
            mut users,
            refused,
            problems,
        } = entries;
        let by_name = (0..)
            .zip(&users)
            .map(|(at, user)| (Arc::clone(&user.name), at))
            .collect();
        if users.is_empty() {
            // Unknown names need a stand-in, so add a dummy user.
            let text = hash_new(&rand::random::<[u8; 32]>())
                .map_err(|error| PasswordFileError::Random(error.to_string()))?;
            let hash =
                Hash::parse(&text).map_err(|error| PasswordFileError::Random(error.to_string()))?;
            users.push(User {
                name: "".into(),
                hash,
                verified: OnceLock::new(),
            });
        }
        Ok(Self {
            users,
            by_name,
            refused,
            problems,
            secret: rand::random(),
            id: rand::random(),
            cached: Mutex::default(),
        })
    }

    /// Copies the cached passwords from the previous table, for users whose hash is unchanged.
    pub fn remember_as(&mut self, previous: &PasswordTable) {
        // Keep the stand-ins, or a change in timing would reveal which names are unknown.
        self.secret = previous.secret;
        for (name, at) in &previous.by_name {
            let theirs = &previous.users[*at as usize];
            let Some(verified) = theirs.verified.get() else {
                continue;
            };
            if let Some(&ours) = self.by_name.get(name)
                && self.users[ours as usize].hash == theirs.hash
            {
                self.cache(ours, *verified);
            }
        }
    }

    /// Differs for each table that is read.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the next page of cached passwords for another node.
    pub fn logins(&self, request: &LoginsRequest) -> LoginsResponse {
        let from = if request.table == self.id {
            request.read
        } else {
            0
        };
        let cached = self.cached.lock();
        let page = cached.iter().skip(from as usize).take(PAGE_LOGINS_MAX);
        let login = |at: &u32| {
            let user = &self.users[*at as usize];
            Some(Login {
                user: user.name.to_string(),
                fingerprint: Bytes::copy_from_slice(&user.fingerprint()),
                digest: Bytes::copy_from_slice(user.verified.get()?),
            })
        };
        let logins: Vec<Login> = page.filter_map(login).collect();
        let next = Some(LoginsRequest {
            table: self.id,
            read: from + logins.len() as u64,
            of_cluster: false,
        });
        LoginsResponse { logins, next }
    }

    /// Caches a password that another node has verified against the same hash. Returns the user's name if the login is new.
    pub fn learn(&self, login: &Login) -> Option<&str> {
        let at = *self.by_name.get(login.user.as_str())?;
        let (user, digest) = (&self.users[at as usize], login.digest[..].try_into().ok()?);
        (login.fingerprint[..] == user.fingerprint() && self.cache(at, digest))
            .then_some(&user.name)
    }

    /// Returns false if the user has a cached password already.
    fn cache(&self, at: u32, digest: [u8; 32]) -> bool {
        let is_new = self.users[at as usize].verified.set(digest).is_ok();
        if is_new {
            self.cached.lock().push(at);
        }
        is_new
    }

    /// How many users there are.
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Whether there is no user.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Whether the file names this user, even on an invalid line.
    pub fn knows(&self, name: &str) -> bool {
        self.by_name.contains_key(name) || self.refused.contains(name)
    }

    /// The first few errors in the file.
    pub fn problems(&self) -> &[Problem<ProblemKind>] {
        &self.problems
    }

    /// Selects the user to verify against. An unknown name always gets the same stand-in, so its verification costs as much as a
    /// real user's.
    pub fn candidate(&self, name: &str) -> Candidate {
        // Always compute the digest, so timing does not reveal which users exist.
        let digest = sha256(&[&self.secret, name.as_bytes()]);
        match self.by_name.get(name) {
            Some(at) => Candidate {
                at: *at,
                known: true,
            },
            None => {
                let number = u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3]]);
                let users = u32::try_from(self.users.len()).unwrap_or(u32::MAX);
                Candidate {
                    at: number % users.max(1),
                    known: false,
                }
            }
        }
    }

    /// The fast path: returns the user's name if this password is cached.
    pub fn remembered(&self, candidate: Candidate, password: &[u8]) -> Option<Arc<str>> {
        if password.len() > REMEMBERED_PASSWORD_BYTES_MAX {
            return None;
        }
        let user = self.users.get(candidate.at as usize)?;
        // Always compute the digest, so timing does not reveal which users exist.
        let digest = user.digest(password);
        let verified = user.verified.get().filter(|_| candidate.known)?;
        bool::from(digest.ct_eq(verified)).then(|| Arc::clone(&user.name))
    }

    /// The slow path: returns the user's name if the password is correct. A wrong password takes the same time.
    pub fn verify(&self, candidate: Candidate, password: &[u8]) -> Option<Arc<str>> {
        let user = self.users.get(candidate.at as usize)?;
        let right = user.hash.verify(password);
        if !(right && candidate.known) {
            return None;
        }
        if password.len() <= REMEMBERED_PASSWORD_BYTES_MAX {
            self.cache(candidate.at, user.digest(password));
        }
        Some(Arc::clone(&user.name))
    }
}

pub(crate) fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let digest = parts.iter().fold(Sha256::new(), Sha256::chain_update);
    digest.finalize().into()
}

fn parse(text: &str) -> Entries {
    let mut entries = Entries::default();
    let mut lines_by_name: HashMap<&str, usize, foldhash::quality::RandomState> =
        HashMap::default();
    for (line, content) in (1..)
        .zip(text.lines())
        .filter(|(_, content)| !text_file::is_blank(content))
    {
        let (name, hash) = match parse_line(content) {
            Ok(entry) => entry,
            Err(why) => {
                entries.add_problem(line, why);
                continue;
            }
        };
        if name.contains([char::REPLACEMENT_CHARACTER, '\0']) {
            entries.add_problem(line, ProblemKind::Letter);
            entries.refused.insert(name.into());
            continue;
        }
        let user = || name.into();
        match (Hash::parse(hash), lines_by_name.get(name)) {
            (Err(error), _) => {
                let user = user();
                entries.add_problem(line, ProblemKind::Hash { user, error });
                entries.refused.insert(name.into());
            }
            (Ok(_), Some(&first)) => {
                let user = user();
                entries.add_problem(line, ProblemKind::Twice { user, first });
            }
            (Ok(hash), None) => {
                lines_by_name.insert(name, line);
                entries.users.push(User {
                    name: name.into(),
                    hash,
                    verified: OnceLock::new(),
                });
            }
        }
    }
    entries
}

fn parse_line(content: &str) -> Result<(&str, &str), ProblemKind> {
    let (name, hash) = content.split_once(':').ok_or(ProblemKind::NoColon)?;
    // Surrounding whitespace is not part of the name.
    let name = name.trim();
    if !(1..=USER_BYTES_MAX).contains(&name.len()) {
        return Err(ProblemKind::UserName);
    }
    Ok((name, hash.trim()))
}

impl Entries {
    fn add_problem(&mut self, line: usize, why: ProblemKind) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(Problem { line, why });
        }
    }

    /// Whether the file has content but names no user. It is then probably not a password file.
    fn names_nobody(&self) -> bool {
        self.users.is_empty() && self.refused.is_empty() && !self.problems.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sha512(password: &str) -> String {
        use base64::Engine as _;
        use base64::engine::general_purpose::STANDARD;
        let hash = sha2::Sha512::new()
            .chain_update(password)
            .chain_update(b"salt")
            .finalize();
        format!("$6${}${}", STANDARD.encode(b"salt"), STANDARD.encode(hash))
    }

    fn table(text: &str) -> PasswordTable {
        PasswordTable::new(parse(text)).unwrap()
    }

    #[test]
    fn comments_and_empty_lines_are_skipped() {
        let table = table(&format!(
            "# users\n\nann:{}\r\n  \nbob:{}\n",
            sha512("a"),
            sha512("b")
        ));
        assert_eq!(table.len(), 2);
        let ann = table.candidate("ann");
        assert_eq!(table.verify(ann, b"a").as_deref(), Some("ann"));
        assert_eq!(table.verify(ann, b"b"), None);
    }

    #[test]
    fn a_file_is_read_however_it_was_saved() {
        let text = format!("ann:{}\nbob:{}\n", sha512("a"), sha512("b"));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passwords");
        for same in [
            format!("\u{feff}{text}"),
            text.replace('\n', "  \r\n"),
            text.replace('\n', "\r"),
            format!("  {}", text.replace('\n', "\n\t")),
            text.replace(':', " : "),
        ] {
            std::fs::write(&path, &same).unwrap();
            let table = PasswordTable::read(&path).unwrap();
            assert!(table.knows("ann") && table.knows("bob"), "{same:?}");
        }
    }

    #[test]
    fn invalid_utf8_affects_only_its_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passwords");
        let hash = sha512("a");
        let text = [
            b"# B\xfcro\nann:".as_slice(),
            hash.as_bytes(),
            b"\nJos\xe9:",
            hash.as_bytes(),
            b"\n",
        ];
        std::fs::write(&path, text.concat()).unwrap();
        let table = PasswordTable::read(&path).unwrap();
        assert!(table.verify(table.candidate("ann"), b"a").is_some());
        assert!(shown(table.problems()).starts_with("line 3: the user name is not valid"));
        std::fs::write(&path, text[2..].concat()).unwrap();
        assert!(PasswordTable::read(&path).unwrap().is_empty());
    }

    #[test]
    fn only_verified_passwords_are_cached() {
        let table = table(&format!("ann:{}\n", sha512("a")));
        let ann = table.candidate("ann");
        assert_eq!(table.remembered(ann, b"a"), None);
        table.verify(ann, b"wrong");
        assert_eq!(table.remembered(ann, b"wrong"), None);
        table.verify(ann, b"a");
        assert_eq!(table.remembered(ann, b"a").as_deref(), Some("ann"));
        assert_eq!(table.remembered(ann, b"wrong"), None);
    }

    #[test]
    fn another_table_learns_all_logins_page_by_page() {
        let names = || (0..PAGE_LOGINS_MAX + 1).map(|n| format!("u{n}"));
        let text: String = names().map(|n| format!("{n}:{}\n", sha512(&n))).collect();
        let (ours, theirs) = (table(&text), table(&text));
        for name in names() {
            theirs.verify(theirs.candidate(&name), name.as_bytes());
        }
        // A position in another table does not count.
        let mut request = LoginsRequest {
            of_cluster: false,
            table: ours.id(),
            read: 7,
        };
        for expected in [PAGE_LOGINS_MAX, 1, 0] {
            let page = theirs.logins(&request);
            assert_eq!(
                page.logins
                    .iter()
                    .filter_map(|login| ours.learn(login))
                    .count(),
                expected
            );
            request = page.next.unwrap();
        }
        for name in names() {
            assert!(
                ours.remembered(ours.candidate(&name), name.as_bytes())
                    .is_some()
            );
            assert_eq!(ours.remembered(ours.candidate(&name), b"wrong"), None);
        }
    }

    #[test]
    fn a_login_for_another_hash_is_not_learned() {
        let [old, new] = ["old", "new"].map(|word| table(&format!("ann:{}\n", sha512(word))));
        old.verify(old.candidate("ann"), b"old");
        assert_eq!(
            new.learn(&old.logins(&LoginsRequest::default()).logins[0]),
            None
        );
        let ann = new.candidate("ann");
        assert_eq!(new.remembered(ann, b"old"), None);
        new.verify(ann, b"new");
        assert!(new.remembered(ann, b"new").is_some());
    }

    #[test]
    fn a_long_password_is_verified_each_time() {
        let long = "x".repeat(REMEMBERED_PASSWORD_BYTES_MAX + 1);
        let table = table(&format!("ann:{}\n", sha512(&long)));
        let ann = table.candidate("ann");
        assert!(table.verify(ann, long.as_bytes()).is_some());
        assert_eq!(table.remembered(ann, long.as_bytes()), None);
    }

    #[test]
    fn a_stand_in_is_verified_like_a_user_and_never_succeeds() {
        let table = table(&format!("ann:{}\n", sha512("a")));
        let nobody = table.candidate("nobody");
        assert_eq!(nobody, table.candidate("nobody"));
        assert_eq!(
            nobody,
            Candidate {
                at: 0,
                known: false
            }
        );
        // Even the stand-in's own password fails.
        assert_eq!(table.verify(nobody, b"a"), None);
        table.verify(table.candidate("ann"), b"a");
        assert_eq!(table.remembered(nobody, b"a"), None);
    }

    #[test]
    fn an_empty_file_has_no_users() {
        let table = table("");
        assert!(table.is_empty());
        assert_eq!(table.verify(table.candidate(""), b""), None);
    }

    #[test]
    fn an_invalid_line_is_reported_and_locks_out_only_its_user() {
        let good = sha512("a");
        let text = format!(
            "ann:{good}\nnothing\n:{good}\nann:{}\nbob:plain\ncarl:$6$x\ndora:{good}\ncarl:{good}\n",
            sha512("b")
        );
        let table = table(&text);
        assert_eq!(
            shown(table.problems()),
            "line 2: not a `user:hash` line; line 3: no user name, or one that is too long; \
             line 4: user \"ann\" is already defined in line 1, which takes precedence; \
             line 5: user \"bob\" cannot log in: not a hash of a known kind: expected $argon2id$, $2a$, $2b$ or $2y$ (bcrypt), $6$ or $7$ (mosquitto_passwd); \
             line 6: user \"carl\" cannot log in: a $6$ hash that is not well-formed"
        );
        for (name, takes) in [
            ("ann", true),
            ("bob", false),
            ("carl", true),
            ("dora", true),
        ] {
            let verified = table.verify(table.candidate(name), b"a");
            assert_eq!(verified.is_some(), takes, "{name}");
            assert!(table.knows(name), "{name}");
        }
        assert_eq!(table.verify(table.candidate("ann"), b"b"), None);
        assert_eq!(table.verify(table.candidate("bob"), b"plain"), None);
    }

    #[test]
    fn a_garbage_file_is_refused_with_a_bounded_report() {
        let entries = parse(&"garbage\n".repeat(1000));
        assert!(entries.names_nobody());
        assert_eq!(entries.problems.len(), PROBLEMS_MAX);
        assert!(!parse("").names_nobody() && !parse("ann:plain\n").names_nobody());
    }
}
