//! The command line: `flotte serve | dev | pub | sub | bench | verify | passwd | token | config | ctl`. Each command is a module
//! that parses its arguments, does its work and ends with an [`Exit`].

mod bench;
mod certs;
mod client;
mod config;
mod ctl;
mod dev;
mod dev_certs;
mod edited_file;
mod kubernetes;
mod passwd;
mod serve;
mod token;
mod verify;

use std::io;

use clap::{CommandFactory as _, Parser, Subcommand};
use flotte_api::{Exit, Failure, output};

pub use serve::RunNode;

/// A clustered MQTT broker for fleets of devices.
#[derive(Debug, Parser)]
#[command(name = "flotte", version)]
#[command(mut_subcommands = with_help)]
#[command(about = "Flotte, a clustered MQTT broker for fleets of devices")]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node: a cluster of one until others join.
    Serve(serve::Arguments),
    /// Run a cluster on this machine, on one console; Ctrl-C stops all of it.
    Dev(dev::Arguments),
    /// Publish messages.
    Pub(client::PubArguments),
    /// Subscribe to topics and print the messages.
    Sub(client::SubArguments),
    /// Measure a broker, this one or another: throughput, latency, CPU time and memory.
    Bench(Box<bench::Arguments>),
    /// Find out what a broker loses while you kill its nodes.
    Verify(verify::Arguments),
    /// Add, change or delete a user of a password file.
    Passwd(passwd::Arguments),
    /// Create, list or revoke tokens of the admin port.
    #[command(subcommand)]
    Token(token::Command),
    /// Check, show or write a configuration.
    #[command(subcommand)]
    Config(config::Command),
    /// Inspect or control a running node.
    Ctl(ctl::Arguments),
    /// Print the completion script for a shell. In bash, load it with `source <(flotte completions bash)`.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Run a hook of the Helm chart, inside a pod.
    #[command(subcommand)]
    Kubernetes(kubernetes::Command),
}

impl Cli {
    /// Runs the command and prints any error.
    pub fn run(self, run_node: RunNode) -> Exit {
        match self.command {
            Command::Serve(arguments) => arguments.run(run_node),
            Command::Dev(arguments) => reported(arguments.run()),
            Command::Pub(arguments) => reported(arguments.run()),
            Command::Sub(arguments) => reported(arguments.run()),
            Command::Bench(arguments) => arguments.run(),
            Command::Verify(arguments) => reported(arguments.run()),
            Command::Passwd(arguments) => reported(arguments.run()),
            Command::Token(command) => reported(command.run()),
            Command::Config(command) => command.run(),
            Command::Ctl(arguments) => reported(arguments.run()),
            Command::Completions { shell } => {
                // The generator panics if it cannot write, so it gets a buffer.
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Cli::command(), "flotte", &mut script);
                written(output::print_bytes(&script))
            }
            Command::Kubernetes(command) => reported(command.run()),
        }
    }
}

fn with_help(command: clap::Command) -> clap::Command {
    match command.get_name() {
        "ctl" => ctl::help::with_headings(command),
        _ => command,
    }
}

fn reported(result: Result<Exit, impl Failure>) -> Exit {
    result.unwrap_or_else(|failure| {
        output::note(format_args!("flotte: {failure}"));
        failure.exit()
    })
}

/// Maps the result of writing a command's output to an exit code.
fn written(result: io::Result<()>) -> Exit {
    match result {
        Ok(()) => Exit::Done,
        // `flotte ... | head` is not a failure.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Done,
        Err(error) => {
            output::note(format_args!("flotte: cannot write the result: {error}"));
            Exit::DiskFailed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn command_variables_are_not_mistaken_for_configuration_keys() {
        fn variables(command: &clap::Command) -> Vec<String> {
            let own = command.get_arguments().filter_map(clap::Arg::get_env);
            let own = own.map(|name| name.to_string_lossy().into_owned());
            own.chain(command.get_subcommands().flat_map(variables))
                .collect()
        }
        let variables = variables(&Cli::command());
        assert!(variables.contains(&"FLOTTE_CONFIG".to_owned()));
        let sources = flotte_config::Sources {
            environment: variables
                .into_iter()
                .map(|name| (name, "x".into()))
                .collect(),
            ..Default::default()
        };
        let loaded = flotte_config::Config::load(&sources).unwrap();
        assert_eq!(loaded.warnings, Vec::<String>::new());
    }

    #[test]
    fn all_subcommands_exist() {
        let names: Vec<String> = Cli::command()
            .get_subcommands()
            .map(|command| command.get_name().to_owned())
            .collect();
        assert_eq!(
            names,
            [
                "serve",
                "dev",
                "pub",
                "sub",
                "bench",
                "verify",
                "passwd",
                "token",
                "config",
                "ctl",
                "completions",
                "kubernetes"
            ]
        );
    }

    #[test]
    fn help_is_a_command() {
        for (line, words) in [
            ("help", "Run one node"),
            ("help ctl", "\nClients:\n"),
            ("ctl --help", "\nClients:\n"),
            ("ctl help drain", "--if-safe"),
        ] {
            let help =
                Cli::try_parse_from(["flotte"].into_iter().chain(line.split(' '))).unwrap_err();
            assert!(
                help.exit_code() == 0 && help.to_string().contains(words),
                "{line}: {help}"
            );
        }
    }

    #[test]
    fn bad_usage_exits_with_2() {
        for line in [
            "flotte",
            "flotte swerve",
            "flotte serve --bind x",
            "flotte pub -t a",
            "flotte sub",
            "flotte dev --nodes 99",
            "flotte bench",
            "flotte verify -q 0",
            "flotte verify --subscribers 0",
        ] {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line}");
        }
        assert_eq!(
            Cli::try_parse_from(["flotte", "--help"])
                .unwrap_err()
                .exit_code(),
            0
        );
    }
}
