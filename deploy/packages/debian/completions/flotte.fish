# Completion of flotte for fish. The installed binary makes the script.
flotte completions fish | source
