//! The list of shell commands and their help. Input that is neither an `influx` command nor a backslash
//! command is InfluxQL.

/// The name, argument syntax and help text of a shell command.
pub struct Word {
    pub name: &'static str,
    pub arguments: &'static str,
    pub help: &'static str,
}

const fn word(name: &'static str, arguments: &'static str, help: &'static str) -> Word {
    Word { name, arguments, help }
}

/// The commands inherited from `influx`.
pub const WORDS: [Word; 17] = [
    word("connect", "<host:port>", "connects to another node specified by host:port"),
    word("auth", "", "prompts for username and password"),
    word("pretty", "", "toggles pretty print for the json format"),
    word("chunked", "", "toggle chunked responses from the server"),
    word("chunk", "size <size>", "set the rows per chunk; 0 uses the server's default"),
    word("use", "<db_name>[.<rp_name>]", "set the current database and retention policy"),
    word(
        "format",
        "<format>",
        "set the output format: column, csv, json, ndjson, line, table, vertical or markdown",
    ),
    word("precision", "<format>", "set the timestamp format: rfc3339, h, m, s, ms, u or ns"),
    word("consistency", "<level>", "set the write consistency level: any, one, quorum or all"),
    word("insert", "[into <db>.<rp>] <point>", "write a point in line protocol"),
    word("node", "<id>|clear", "restrict queries to one node"),
    word("history", "", "show the command history"),
    word("settings", "", "show the current shell settings"),
    word("clear", "database|rp", "clear the current database or retention policy"),
    word("help", "", "show this help"),
    word("exit", "", "exit the shell (also quit or Ctrl-D)"),
    word("gopher", "", "print the Go gopher"),
];

/// The `psql`-style commands.
pub const BACKSLASH: [Word; 20] = [
    word("\\l", "", "list databases"),
    word("\\c", "<db>[.<rp>]", "use a database"),
    word("\\d", "[measurement]", "list measurements, or a measurement's tags and fields"),
    word("\\dt", "[/regex/]", "list measurements"),
    word("\\drp", "[db]", "list retention policies"),
    word("\\dq", "", "list continuous queries"),
    word("\\du", "", "list users"),
    word("\\f", "[format]", "show or set the output format"),
    word("\\x", "", "toggle vertical output"),
    word("\\chart", "[query]", "chart a query, or toggle charts for all queries"),
    word("\\watch", "[seconds] [query]", "repeat a query (default: the last one) until Ctrl-C"),
    word("\\timing", "", "toggle display of query execution time"),
    word("\\pager", "", "toggle the pager"),
    word("\\i", "<file>", "run a script"),
    word("\\o", "[file]", "write results to a file, or back to standard output"),
    word("\\ps", "", "list running queries"),
    word("\\kill", "<id>", "kill a running query"),
    word("\\refresh", "", "clear the tab completion cache"),
    word("\\?", "", "show this help"),
    word("\\q", "", "exit the shell"),
];

/// Returns whether a line starts with a shell command.
pub fn is_word(line: &str) -> bool {
    let line = line.trim_start();
    if line.starts_with('\\') {
        return true;
    }
    let first = line.split_whitespace().next().unwrap_or_default().trim_end_matches(';');
    first.eq_ignore_ascii_case("quit") || WORDS.iter().any(|word| word.name.eq_ignore_ascii_case(first))
}

/// Returns whether a line is an `insert` command.
pub fn is_insert(line: &str) -> bool {
    line.split_whitespace().next().is_some_and(|first| first.eq_ignore_ascii_case("insert"))
}

/// Returns the help text for all commands.
pub fn help() -> String {
    let mut text = String::from("Usage:\n");
    for (list, title) in [(&WORDS[..], ""), (&BACKSLASH[..], "\n")] {
        text.push_str(title);
        for word in list {
            let form = format!("{} {}", word.name, word.arguments);
            text.push_str(&format!("        {:<30}{}\n", form.trim_end(), word.help));
        }
    }
    text.push_str(
        "
        show databases                show database names
        show series                   show series information
        show measurements             show measurement information
        show tag keys                 show tag key information
        show field keys               show field key information

Enter runs a complete statement, or continues an incomplete one on a new line. Alt-Enter inserts a newline.
Tab completes, Ctrl-R searches the history, Right Arrow accepts the suggestion, and Ctrl-C cancels a query.
",
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_told_from_statements() {
        for line in ["use d", "  USE d", "insert m v=1", "\\l", "quit", "exit;", "\\x"] {
            assert!(is_word(line), "{line}");
        }
        for line in ["SHOW DATABASES", "select * from m", "", "used"] {
            assert!(!is_word(line), "{line}");
        }
    }
}
