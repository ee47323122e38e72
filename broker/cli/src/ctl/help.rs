//! The help of `flotte ctl`, with its commands under headings. clap has only one heading for commands.

use clap::Command;

const HEADINGS: [(&str, &str); 8] = [
    ("Health", "status overview doctor ready health"),
    (
        "Clients",
        "clients sessions subscriptions shares top sparkplug",
    ),
    ("Access", "users roles bans acl"),
    (
        "Messages",
        "publish request retained receivers routes why trace traces sinks bridges device-topics",
    ),
    ("Settings in a file", "apply export"),
    (
        "Nodes",
        "nodes listeners certificates reload log drain rebalance",
    ),
    ("Membership", "groups join leave reshape"),
    ("Backups and recovery", "backup restore recover"),
];

/// Lists the first sentence of each command. Its own help has the rest.
pub fn with_headings(ctl: Command) -> Command {
    let (style, mut lists) = (*ctl.get_styles().get_header(), String::new());
    for (heading, names) in HEADINGS {
        let listed = names.split(' ').filter_map(|name| {
            let about = ctl.find_subcommand(name)?.get_about()?.to_string();
            Some(Command::new(name).about(about.split(". ").next()?.to_owned()))
        });
        let mut list = Command::new("")
            .disable_help_subcommand(true)
            .subcommands(listed)
            .help_template("{subcommands}");
        lists += &format!(
            "{style}{heading}:{style:#}\n{}\n",
            list.render_help().ansi()
        );
    }
    ctl.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{lists}{style}Options:{style:#}\n{{options}}"
    ))
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;

    #[test]
    fn each_command_is_listed_once() {
        let ctl = crate::ctl::Arguments::augment_args(Command::new("ctl"));
        let help = with_headings(ctl.clone()).render_help().to_string();
        for name in ctl.get_subcommands().map(Command::get_name) {
            assert_eq!(
                help.matches(&format!("\n  {name} ")).count(),
                1,
                "{name}: {help}"
            );
        }
    }
}
