//! Reads arbitrary bytes as a backup file, and as the records of a file with correct checksums. The result must not depend on how
//! the file is cut into pieces, and each record that is accepted must be a valid command.
#![no_main]

use flotte_cluster_backup::{Contents, Decoder, Encoder, FileError, Verifier, check};
use flotte_proto::backup_record::Record;
use flotte_proto::restore::Command;
use flotte_proto::{BackupHead, Restore};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((&piece, rest)) = input.split_first() else {
        return;
    };
    let (start, framed) = (Encoder::new(1).take(), framed(rest));
    for file in [rest, &[&start[..], rest].concat()[..], &framed[..]] {
        let whole = verify(file, file.len() + 1);
        assert_eq!(verify(file, usize::from(piece) + 1), whole);
        if whole.is_ok() {
            check_commands(file);
            let shorter = file.len() - 1;
            assert_eq!(
                verify(&file[..shorter], 64),
                Err(FileError::Truncated(shorter as u64))
            );
        }
    }
});

/// Makes a file of the records in `input`. Each begins with its length in one byte.
fn framed(mut input: &[u8]) -> Vec<u8> {
    let mut encoder = Encoder::new(1);
    let head = BackupHead {
        id: 1,
        ..BackupHead::default()
    };
    encoder.push(&Record::Head(head).into_bytes());
    while let Some((&length, rest)) = input.split_first() {
        let record;
        (record, input) = rest.split_at(rest.len().min(length.into()));
        encoder.push(record);
    }
    encoder.push(&Record::End(true).into_bytes());
    encoder.take().to_vec()
}

fn verify(file: &[u8], piece: usize) -> Result<Contents, FileError> {
    let mut verifier = Verifier::default();
    file.chunks(piece).try_for_each(|one| verifier.push(one))?;
    verifier.finish()
}

fn check_commands(file: &[u8]) {
    let mut decoder = Decoder::default();
    decoder.push(file);
    while let Some(record) = decoder.poll().expect("the file was verified") {
        let command = Some(match record {
            Record::Retained(one) => Command::Retained(one),
            Record::Session(one) => Command::Session(one),
            Record::Share(one) => Command::Share(one),
            Record::Queued(one) => Command::Queued(one),
            _ => continue,
        });
        let restore = Restore {
            command,
            ..Restore::default()
        };
        assert_eq!(check::command(&restore), Ok(()));
    }
}
