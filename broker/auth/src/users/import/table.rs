//! Tables of users in CSV, as spreadsheets and EMQX save them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use csv::{Reader, ReaderBuilder, StringRecord};

use super::{Import, Options, Row, SaltPosition};
use crate::problem::Problems;
use crate::users::{check_hash, secret};

/// The row of titles may follow this many lines, such as a heading.
const HEADING_LINES_MAX: usize = 20;
/// A spreadsheet takes a cell that begins with one of these for a formula.
const FORMULA_STARTS: [char; 4] = ['=', '+', '-', '@'];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Column {
    Name,
    Password,
    Hash,
    Secret,
    Salt,
    Roles,
    Disabled,
    Superuser,
}

/// The row of titles.
struct Head {
    line: usize,
    delimiter: u8,
    titles: StringRecord,
    columns: Vec<Option<Column>>,
}

/// Returns `None` if the text has no row of titles.
pub(super) fn parse(text: &str, options: &Options, problems: &mut Problems) -> Option<Import> {
    let head = Head::find(text)?;
    let mut import = Import::default();
    for (at, (title, column)) in head.titles.iter().zip(&head.columns).enumerate() {
        if ["enabled", "active"].contains(&title.trim().to_lowercase().as_str()) {
            problems.add(
                head.line,
                format!("the column {title:?} must be `disabled`, with the opposite values"),
            );
        } else if column.is_none() && !title.trim().is_empty() {
            import.ignored.push(title.into());
        } else if column.is_some() && head.columns[..at].contains(column) {
            problems.add(
                head.line,
                format!("the column {title:?} means the same as an earlier one"),
            );
        }
    }
    let body = text
        .splitn(head.line + 1, '\n')
        .nth(head.line)
        .unwrap_or_default();
    let (mut reader, mut record) = (reader(body, head.delimiter), StringRecord::new());
    // Valid UTF-8 in memory gives no error, because rows may have any length.
    while !problems.is_full() && reader.read_record(&mut record).ok()? {
        let (start, end) = (record.position()?, reader.position().byte() as usize);
        let raw = body.get(start.byte() as usize..end)?;
        // The position is that before any empty lines.
        let line =
            head.line + start.line() as usize + raw.len() - raw.trim_start_matches('\n').len();
        if record.iter().any(|cell| !cell.trim().is_empty()) {
            match head
                .check_form(&record, raw)
                .and_then(|()| head.row(&record, options))
            {
                Ok(row) => import.rows.push(Row { line, ..row }),
                Err(why) => problems.add(line, why),
            }
        }
    }
    Some(import)
}

/// Gives each row a new secret, and returns the table that holds them. An import of it has the same effect as these rows.
pub fn secrets_table(rows: &mut [Row]) -> std::io::Result<Vec<u8>> {
    let mut writer = csv::WriterBuilder::new()
        .comment(Some(b'#'))
        .from_writer(Vec::new());
    writer.write_record(["name", "secret", "roles", "disabled"])?;
    let as_text = |cell: &str| {
        if is_formula(cell) {
            format!("'{cell}")
        } else {
            cell.to_owned()
        }
    };
    for row in rows {
        let secret = secret::generate();
        row.hash = Some(secret::hash(&secret));
        let roles = row.roles.as_deref().unwrap_or_default().join(" ");
        let disabled = row
            .disabled
            .map(|flag| flag.to_string())
            .unwrap_or_default();
        writer.write_record([as_text(&row.name), secret, as_text(&roles), disabled])?;
    }
    writer.into_inner().map_err(csv::IntoInnerError::into_error)
}

impl Head {
    fn find(text: &str) -> Option<Head> {
        let mut found = Vec::new();
        let lines = (1..)
            .zip(text.lines())
            .filter(|(_, content)| !content.trim().is_empty());
        for (line, content) in lines.take(HEADING_LINES_MAX) {
            for delimiter in *b",;\t" {
                let titles = reader(content, delimiter).into_records().next()?.ok()?;
                let columns = Vec::from_iter(titles.iter().map(Column::named));
                // In a list of names, `user` may be a name. A heading above it would have several words.
                let is_word = |text: &str| text.split_whitespace().count() == 1;
                let is_name = columns.len() == 1 && text.lines().take(line - 1).any(is_word);
                if columns.contains(&Some(Column::Name)) && !is_name {
                    found.push(Head {
                        line,
                        delimiter,
                        titles,
                        columns,
                    });
                }
            }
            if found
                .iter()
                .any(|head| head.columns.iter().flatten().count() > 1)
            {
                break;
            }
        }
        found
            .into_iter()
            .rev()
            .max_by_key(|head| head.columns.iter().flatten().count())
    }

    /// Refuses a row whose cells are probably not what their columns say. `raw` is its text.
    fn check_form(&self, record: &StringRecord, raw: &str) -> Result<(), String> {
        let known = || {
            record
                .iter()
                .zip(&self.columns)
                .filter(|(_, column)| column.is_some())
        };
        let is_table = self.columns.iter().flatten().count() > 1;
        let is_open = raw.trim().contains('\n') && raw.matches('"').count() % 2 == 1;
        let why = if is_open || known().any(|(cell, _)| cell.contains('\n')) {
            "a quotation mark is not closed in its line"
        } else if raw.trim_start().starts_with('#') {
            "CSV has no comments: remove the line, or put its first cell in quotation marks"
        } else if record
            .iter()
            .skip(self.columns.len())
            .any(|cell| !cell.trim().is_empty())
        {
            "the row has more cells than there are titles: put a hash with commas in quotation marks"
        } else if is_table && record.len() == 1 {
            "the row has only one cell: separate the cells as the titles are"
        } else if is_table && known().all(|(cell, column)| Column::named(cell) == *column) {
            "the row repeats the titles"
        } else if known().any(|(cell, column)| {
            matches!(column, Some(Column::Password | Column::Salt)) && has_bare_padding(cell, raw)
        }) {
            "a password or salt begins or ends with a space: remove it, or put the cell in quotation marks"
        } else {
            return Ok(());
        };
        Err(why.into())
    }

    fn row(&self, record: &StringRecord, options: &Options) -> Result<Row, String> {
        let exact = |column| {
            let at = self.columns.iter().position(|one| *one == Some(column))?;
            record.get(at).filter(|cell| !cell.trim().is_empty())
        };
        let cell = |column| {
            let cell = exact(column)?.trim();
            Some(
                cell.strip_prefix('\'')
                    .filter(|rest| is_formula(rest))
                    .unwrap_or(cell),
            )
        };
        let hash = match (
            exact(Column::Password),
            cell(Column::Hash),
            cell(Column::Secret),
        ) {
            (Some(password), ..)
                if exact(Column::Salt).is_some()
                    || options.salt.is_some()
                    || check_hash(password).is_ok() =>
            {
                return Err(
                    "the password seems to be a hash, or has a salt or --salt-position: call the column `password_hash`".into(),
                );
            }
            (_, None, None) => None,
            (None, Some(hash), None) => Some(with_salt(hash, exact(Column::Salt), options.salt)?),
            (None, None, Some(text)) if secret::has_form(text.as_bytes()) => {
                Some(secret::hash(text))
            }
            (None, None, Some(_)) => {
                return Err(
                    "Flotte has not generated this secret: call the column `password`".into(),
                );
            }
            _ => return Err("a user may have only one of a password, a hash and a secret".into()),
        };
        let mut roles = cell(Column::Roles).map(|all| {
            Vec::from_iter(
                all.split([' ', ',', ';', '|'])
                    .filter(|role| !role.is_empty())
                    .map(str::to_owned),
            )
        });
        let is_superuser = flag(cell(Column::Superuser), "is_superuser")?;
        if is_superuser == Some(true) {
            let role = options.superuser_role.clone();
            roles
                .get_or_insert_default()
                .push(role.ok_or("a superuser needs a role: name one with --superuser-role")?);
        }
        Ok(Row {
            line: self.line,
            name: cell(Column::Name).unwrap_or_default().into(),
            password: exact(Column::Password).map(Into::into),
            hash,
            disabled: flag(cell(Column::Disabled), "disabled")?,
            roles,
            rules: None,
            is_no_superuser: is_superuser == Some(false),
        })
    }
}

impl Column {
    fn named(title: &str) -> Option<Column> {
        Some(
            match title
                .trim()
                .to_lowercase()
                .replace([' ', '_', '-'], "")
                .as_str()
            {
                "name" | "user" | "username" | "userid" => Column::Name,
                "password" | "passwd" => Column::Password,
                "passwordhash" | "hash" => Column::Hash,
                "secret" => Column::Secret,
                "salt" => Column::Salt,
                "roles" | "role" => Column::Roles,
                "disabled" => Column::Disabled,
                "issuperuser" => Column::Superuser,
                _ => return None,
            },
        )
    }
}

fn reader(text: &str, delimiter: u8) -> Reader<&[u8]> {
    ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .from_reader(text.as_bytes())
}

fn has_bare_padding(cell: &str, raw: &str) -> bool {
    !["", cell].contains(&cell.trim())
        && !raw.contains(&format!("\"{}\"", cell.replace('"', "\"\"")))
}

fn is_formula(cell: &str) -> bool {
    cell.trim_start_matches('\'').starts_with(FORMULA_STARTS)
}

fn flag(cell: Option<&str>, title: &str) -> Result<Option<bool>, String> {
    match cell.map(str::to_lowercase).as_deref() {
        None => Ok(None),
        Some("true" | "yes" | "1") => Ok(Some(true)),
        Some("false" | "no" | "0") => Ok(Some(false)),
        Some(_) => Err(format!("`{title}` must be true, false, yes, no, 1 or 0")),
    }
}

/// Converts the hex digits of EMQX. Other hashes name their kind and hold their salt.
fn with_salt(
    hash: &str,
    salt: Option<&str>,
    position: Option<SaltPosition>,
) -> Result<String, &'static str> {
    let digits: Option<Vec<u32>> = hash.chars().map(|digit| digit.to_digit(16)).collect();
    let Some(digits) = digits else {
        return Ok(hash.into());
    };
    if ![64, 128].contains(&digits.len()) {
        return Err("a hash of hex digits must be SHA-256 or SHA-512");
    }
    let digest = STANDARD.encode(Vec::from_iter(
        digits.chunks(2).map(|pair| (pair[0] << 4 | pair[1]) as u8),
    ));
    let salt = STANDARD.encode(salt.unwrap_or_default());
    match position {
        None if !salt.is_empty() => {
            Err("say where the salt goes: --salt-position prefix or suffix")
        }
        Some(SaltPosition::Suffix) => Ok(format!("$sha2$${salt}${digest}")),
        _ => Ok(format!("$sha2${salt}$${digest}")),
    }
}
