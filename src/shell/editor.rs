//! The interactive line editor: prompt, key bindings, completion menu, history and multiline input.

use std::borrow::Cow;
use std::path::Path;

use nu_ansi_term::{Color, Style};
use reedline::{
    Completer, CompletionResult, DefaultHinter, EditCommand, Emacs, FileBackedHistory, History, IdeMenu,
    KeyCode, KeyModifiers, MenuBuilder, Prompt, PromptEditMode, PromptHistorySearch,
    PromptHistorySearchStatus, Reedline, ReedlineEvent, ReedlineMenu, Signal, Span, Suggestion,
    ValidationResult, Validator, default_emacs_keybindings,
};

use super::catalog::Catalog;
use super::highlight::SyntaxHighlighter;
use super::statement::{Completeness, completeness};
use super::{completion, history, words};

const MENU: &str = "names";

pub(crate) struct Editor {
    line_editor: Reedline,
}

impl Editor {
    pub(crate) fn new(catalog: Catalog, history_file: Option<&Path>) -> Self {
        let menu = IdeMenu::default()
            .with_name(MENU)
            .with_max_completion_height(12)
            .with_marker("")
            .with_text_style(Style::new().fg(Color::Default))
            .with_selected_text_style(Style::new().reverse());
        let mut keys = default_emacs_keybindings();
        let next =
            ReedlineEvent::UntilFound(vec![ReedlineEvent::Menu(MENU.to_owned()), ReedlineEvent::MenuNext]);
        keys.add_binding(KeyModifiers::NONE, KeyCode::Tab, next);
        keys.add_binding(KeyModifiers::SHIFT, KeyCode::BackTab, ReedlineEvent::MenuPrevious);
        let new_line = ReedlineEvent::Edit(vec![EditCommand::InsertNewline]);
        keys.add_binding(KeyModifiers::ALT, KeyCode::Enter, new_line.clone());
        keys.add_binding(KeyModifiers::SHIFT, KeyCode::Enter, new_line);
        let reedline = Reedline::create()
            .with_history(history::open(history_file))
            .with_completer(Box::new(ShellCompleter(catalog)))
            .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
            .with_quick_completions(true)
            .with_partial_completions(true)
            .with_highlighter(Box::new(SyntaxHighlighter))
            .with_hinter(Box::new(DefaultHinter::default().with_style(Style::new().fg(Color::DarkGray))))
            .with_validator(Box::new(InputValidator))
            .with_edit_mode(Box::new(Emacs::new(keys)))
            .with_ansi_colors(std::env::var_os("NO_COLOR").is_none())
            .use_bracketed_paste(true);
        Self { line_editor: reedline }
    }

    pub(crate) fn read(&mut self, prompt: &str) -> std::io::Result<Signal> {
        self.line_editor.read_line(&ShellPrompt { left: prompt.to_owned() })
    }

    pub(crate) fn history(&self) -> Vec<String> {
        history::lines(self.line_editor.history())
    }
}

/// Prompts for one line without saving it to the history. Returns `None` if the user cancels.
pub(crate) fn read_line(prompt: &str) -> std::io::Result<Option<String>> {
    let temporary_history: Box<dyn History> = Box::new(FileBackedHistory::default());
    let mut line = Reedline::create().with_history(temporary_history);
    match line.read_line(&ShellPrompt { left: prompt.to_owned() })? {
        Signal::Success(line) => Ok(Some(line)),
        _ => Ok(None),
    }
}

/// Prompts for one line without echoing it. Returns `None` if the user cancels.
pub(crate) fn read_password(prompt: &str) -> std::io::Result<Option<String>> {
    use crossterm::event::{Event, KeyEventKind, read};
    use std::io::Write;
    let mut stderr = std::io::stderr();
    write!(stderr, "{prompt}")?;
    stderr.flush()?;
    crossterm::terminal::enable_raw_mode()?;
    let mut text = String::new();
    let result = loop {
        match read() {
            Ok(Event::Key(key)) if key.kind != KeyEventKind::Release => match (key.code, key.modifiers) {
                (KeyCode::Enter, _) => break Ok(Some(text)),
                (KeyCode::Char('c' | 'd'), KeyModifiers::CONTROL) => break Ok(None),
                (KeyCode::Char('u'), KeyModifiers::CONTROL) => text.clear(),
                (KeyCode::Backspace, _) => {
                    text.pop();
                }
                (KeyCode::Char(char), _) => text.push(char),
                _ => {}
            },
            Ok(Event::Paste(pasted)) => text.push_str(&pasted),
            Ok(_) => {}
            Err(error) => break Err(error),
        }
    };
    crossterm::terminal::disable_raw_mode()?;
    writeln!(stderr)?;
    result
}

struct ShellPrompt {
    left: String,
}

impl Prompt for ShellPrompt {
    fn render_prompt_left(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.left)
    }

    fn render_prompt_right(&self) -> Cow<'_, str> {
        Cow::Borrowed("")
    }

    fn render_prompt_indicator(&self, _: PromptEditMode) -> Cow<'_, str> {
        Cow::Borrowed("")
    }

    fn render_prompt_multiline_indicator(&self) -> Cow<'_, str> {
        Cow::Borrowed("... ")
    }

    fn render_prompt_history_search_indicator(&self, search: PromptHistorySearch) -> Cow<'_, str> {
        let status = match search.status {
            PromptHistorySearchStatus::Passing => "",
            PromptHistorySearchStatus::Failing => "failing ",
        };
        Cow::Owned(format!("({status}reverse-search '{}') ", search.term))
    }

    fn get_prompt_color(&self) -> reedline::Color {
        reedline::Color::Green
    }
}

/// Decides whether Enter submits the input or starts a new line. An empty line always submits.
struct InputValidator;

impl Validator for InputValidator {
    fn validate(&self, line: &str) -> ValidationResult {
        if words::is_command(line) || line.ends_with('\n') {
            return ValidationResult::Complete;
        }
        match completeness(line) {
            Completeness::Unfinished => ValidationResult::Incomplete,
            Completeness::Empty | Completeness::Complete | Completeness::Invalid => {
                ValidationResult::Complete
            }
        }
    }
}

struct ShellCompleter(Catalog);

impl Completer for ShellCompleter {
    fn complete(&mut self, line: &str, cursor: usize) -> CompletionResult {
        let completion = completion::complete(line, cursor, &self.0);
        let span = Span::new(completion.range.start, completion.range.end);
        let suggestions: Vec<Suggestion> = completion
            .candidates
            .into_iter()
            .map(|candidate| Suggestion {
                // Add no space after a name, because a parenthesis, comma or dot may follow it.
                append_whitespace: candidate.description == "keyword",
                value: candidate.text,
                description: (!candidate.description.is_empty()).then_some(candidate.description),
                span,
                ..Suggestion::default()
            })
            .collect();
        CompletionResult::fresh(suggestions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enter_submits_unless_statement_is_unfinished() {
        let is_complete = |line: &str| matches!(InputValidator.validate(line), ValidationResult::Complete);
        for line in
            ["SHOW DATABASES", "use d", "\\l", "SELECT v FROM m;", "SELEC", "", "insert m v=1", "SELECT v\n"]
        {
            assert!(is_complete(line), "{line:?}");
        }
        for line in ["SELECT v", "SELECT mean(v)\nFROM m WHERE"] {
            assert!(!is_complete(line), "{line:?}");
        }
    }
}
