# shellcheck shell=bash
# Completion of flotte for bash. The installed binary makes the script.
eval "$(flotte completions bash)"
