#compdef flotte
# Completion of flotte for zsh. The script from the installed binary replaces this function.
eval "$(flotte completions zsh)"
_flotte "$@"
