//! Resolves host names as the machine is configured to. Use this instead of the lookups of `std` and tokio.
//!
//! The C library loads a shared library for each source in `/etc/nsswitch.conf`, except for `files` and `dns`. That can crash a
//! static program. So a static program asks `getent`, the C library's own command, if the file names such a source.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::process::{Command, Stdio};

/// The sources that are part of the C library.
const BUILT_IN: [&str; 2] = ["files", "dns"];

/// The addresses of a host name or IP address, the preferred one first.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let host = host.to_owned();
    tokio::task::spawn_blocking(move || lookup_blocking(&host, port)).await?
}

/// Like [`lookup`], but blocks.
pub fn lookup_blocking(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if needs_getent(host) {
        match getent(host, port) {
            // A system without the command has no libraries for other sources either.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => return found,
        }
    }
    Ok((host, port).to_socket_addrs()?.collect())
}

fn needs_getent(host: &str) -> bool {
    // The C library parses an IP address itself, also one with a zone.
    let is_address = host.parse::<IpAddr>().is_ok() || host.contains('%');
    let read = || std::fs::read("/etc/nsswitch.conf");
    !is_address
        && is_static()
        && read().is_ok_and(|text| has_modules(&String::from_utf8_lossy(&text)))
}

/// A program that is linked dynamically has mapped the C library. If that cannot be seen, `getent` is the safe choice.
fn is_static() -> bool {
    static IS_STATIC: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
        !maps.contains("/libc.so") && !maps.contains("/libc-")
    });
    *IS_STATIC
}

/// Whether the text of `nsswitch.conf` names a source of hosts that is a shared library.
fn has_modules(config: &str) -> bool {
    let sources = config.lines().filter_map(|line| {
        let line = line.split('#').next()?.trim_start();
        line.strip_prefix("hosts")?.trim_start().strip_prefix(':')
    });
    // Every second part is an action in brackets, such as `[NOTFOUND=return]`.
    let parts = sources.flat_map(|line| line.split(['[', ']']).step_by(2));
    let mut names = parts.flat_map(str::split_whitespace);
    names.any(|name| !BUILT_IN.contains(&name))
}

fn getent(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let mut command = Command::new("getent");
    // As `std` does, ask for both families whichever addresses the machine has.
    command.args(["--no-addrconfig", "--", "ahosts", host]);
    let mut output = command.stdin(Stdio::null()).output()?;
    if !matches!(output.status.code(), Some(0 | 2)) {
        // Versions before 2.37 do not have that option.
        let mut command = Command::new("getent");
        output = command.args(["--", "ahosts", host]).output()?;
    }
    let found = addresses_in(&String::from_utf8_lossy(&output.stdout), port);
    if found.is_empty() {
        let why = "failed to lookup address information: `getent ahosts` finds no address";
        return Err(io::Error::other(why));
    }
    Ok(found)
}

/// `getent ahosts` prints each address once for each type of socket.
fn addresses_in(output: &str, port: u16) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let (ip, kind) = (words.next()?, words.next()?);
        let text = match ip.contains(':') {
            true => format!("[{ip}]:{port}"),
            false => format!("{ip}:{port}"),
        };
        text.parse().ok().filter(|_| kind == "STREAM")
    };
    output.lines().filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_source_of_hosts_beside_files_and_dns_is_a_module() {
        for (config, expected) in [
            ("passwd: files systemd\nhosts:\tfiles dns # mdns\n", false),
            ("hosts: files [ SUCCESS = return ] dns\n#hosts: wins", false),
            ("hosts: files myhostname dns\n", true),
            (" hosts : files mdns4_minimal [NOTFOUND=return] dns", true),
            ("hosts: dns [!UNAVAIL=return] resolve", true),
        ] {
            assert_eq!(has_modules(config), expected, "{config}");
        }
    }

    #[test]
    fn each_address_of_getent_counts_once() {
        let output = "fe80::1%2  STREAM a\nfe80::1%2  DGRAM\n10.0.0.1   STREAM \n10.0.0.1   RAW\n";
        let expected = ["[fe80::1%2]:7", "10.0.0.1:7"].map(|one| one.parse().unwrap());
        assert_eq!(addresses_in(output, 7), expected);
    }
}
