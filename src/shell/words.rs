//! The list of shell commands and their help. Input that is neither an `influx` command nor a backslash
//! command is InfluxQL.

/// The name, argument syntax and help text of a shell command.
pub(crate) struct CommandHelp {
    pub name: &'static str,
    pub arguments: &'static str,
    pub help: &'static str,
}

const fn command(name: &'static str, arguments: &'static str, help: &'static str) -> CommandHelp {
    CommandHelp { name, arguments, help }
}

/// The commands inherited from `influx`.
pub(crate) const COMMANDS: [CommandHelp; 17] = [
    command("connect", "<host:port>", "connects to another node specified by host:port"),
    command("auth", "", "prompts for username and password"),
    command("pretty", "", "toggles pretty print for the json format"),
    command("chunked", "", "toggle chunked responses from the server"),
    command("chunk", "size <size>", "set the rows per chunk; 0 uses the server's default"),
    command("use", "<db_name>[.<rp_name>]", "set the current database and retention policy"),
    command(
        "format",
        "<format>",
        "set the output format: column, csv, json, flatcsv, ndjson, line, table, vertical or markdown",
    ),
    command("precision", "<format>", "set the timestamp format: rfc3339, h, m, s, ms, u or ns"),
    command("consistency", "<level>", "set the write consistency level: any, one, quorum or all"),
    command("insert", "[into <db>.<rp>] <point>", "write a point in line protocol"),
    command("node", "<id>|clear", "restrict queries to one node"),
    command("history", "", "show the command history"),
    command("settings", "", "show the current shell settings"),
    command("clear", "database|rp", "clear the current database or retention policy"),
    command("help", "", "show this help"),
    command("exit", "", "exit the shell (also quit or Ctrl-D)"),
    command("gopher", "", "print the Go gopher"),
];

/// The `psql`-style commands.
pub(crate) const BACKSLASH_COMMANDS: [CommandHelp; 21] = [
    command("\\l", "", "list databases"),
    command("\\c", "<db>[.<rp>]", "use a database"),
    command("\\d", "[measurement]", "list measurements, or a measurement's tags and fields"),
    command("\\dt", "[/regex/]", "list measurements"),
    command("\\drp", "[db]", "list retention policies"),
    command("\\dq", "", "list continuous queries"),
    command("\\du", "", "list users"),
    command("\\f", "[format]", "show or set the output format"),
    command("\\x", "", "toggle vertical output"),
    command("\\chart", "[query]", "chart a query, or toggle charts for all queries"),
    command("\\watch", "[seconds] [query]", "repeat a query (default: the last one) until Ctrl-C"),
    command("\\delete", "[[count] query]", "delete the rows of a query (default: the last one) after review"),
    command("\\timing", "", "toggle display of query execution time"),
    command("\\pager", "", "toggle the pager"),
    command("\\i", "<file>", "run a script"),
    command("\\o", "[file]", "write results to a file, or back to standard output"),
    command("\\ps", "", "list running queries"),
    command("\\kill", "<id>", "kill a running query"),
    command("\\refresh", "", "clear the tab completion cache"),
    command("\\?", "", "show this help"),
    command("\\q", "", "exit the shell"),
];

/// Returns whether a line starts with a shell command.
pub(crate) fn is_command(line: &str) -> bool {
    let line = line.trim_start();
    if line.starts_with('\\') {
        return true;
    }
    let first = line.split_whitespace().next().unwrap_or_default().trim_end_matches(';');
    first.eq_ignore_ascii_case("quit") || COMMANDS.iter().any(|entry| entry.name.eq_ignore_ascii_case(first))
}

/// Returns whether a line is an `insert` command.
pub(crate) fn is_insert(line: &str) -> bool {
    line.split_whitespace().next().is_some_and(|first| first.eq_ignore_ascii_case("insert"))
}

/// Returns the help text for all commands.
pub(crate) fn help() -> String {
    let mut text = String::from("Usage:\n");
    for (list, separator) in [(&COMMANDS[..], ""), (&BACKSLASH_COMMANDS[..], "\n")] {
        text.push_str(separator);
        for entry in list {
            let syntax = format!("{} {}", entry.name, entry.arguments);
            text.push_str(&format!("        {:<31} {}\n", syntax.trim_end(), entry.help));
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
    fn commands_are_distinguished_from_statements() {
        for line in ["use d", "  USE d", "insert m v=1", "\\l", "quit", "exit;", "\\x"] {
            assert!(is_command(line), "{line}");
        }
        for line in ["SHOW DATABASES", "select * from m", "", "used"] {
            assert!(!is_command(line), "{line}");
        }
    }
}
