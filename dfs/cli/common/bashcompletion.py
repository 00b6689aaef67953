"""Completion for bash, which splits words at colons and so sees three words in `photos:/a`.

The script passes the typed line instead, and each suggestion is the part after the last colon.
"""

import os
import re

from click.shell_completion import (
    BashComplete,
    CompletionItem,
    add_completion_class,
    split_arg_string,
)

SOURCE = """\
%(complete_func)s() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        case $line in
            dir,*) compopt -o dirnames ;;
            file,*) compopt -o default ;;
            plain,*)
                COMPREPLY+=("${line#plain,}")
                [[ $line == *[:/] ]] && compopt -o nospace
                ;;
        esac
    done < <(COMP_LINE="${COMP_LINE:0:COMP_POINT}" COMP_WORDBREAKS="$COMP_WORDBREAKS" \\
        COMP_WORDS="${COMP_WORDS[*]}" COMP_CWORD="$COMP_CWORD" \\
        %(complete_var)s=bash_complete "$1" 2>/dev/null)
}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""
_SPECIAL = re.compile(r"([^\w@%+=:,./~-])")


class BashLineComplete(BashComplete):
    """Click's completion for bash, with the typed line instead of bash's words."""

    source_template = SOURCE
    _incomplete = ""

    def get_completion_args(self) -> tuple[list[str], str]:
        """Return the preceding words, and the word to complete."""
        line = os.environ.get("COMP_LINE")
        if line is None:  # a running shell still has the script of an older release
            return super().get_completion_args()
        words = split_arg_string(line)
        self._incomplete = "" if not words or line[-1].isspace() else words.pop()
        return words[1:], self._incomplete

    def format_completion(self, item: CompletionItem[str]) -> str:
        """Format one suggestion for the script, escaped for the shell."""
        value = item.value
        if item.type == "plain" and ":" in os.environ.get("COMP_WORDBREAKS", ""):
            value = value[self._incomplete.rfind(":") + 1 :]
        escaped = _SPECIAL.sub(r"\\\1", value)
        return f"{item.type},{escaped}"


add_completion_class(BashLineComplete)
