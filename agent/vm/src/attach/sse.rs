//! An incremental parser for server-sent events, as defined by the HTML standard.

use super::transport::Fault;

/// A server-sent event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The event type.
    pub name: String,
    /// The payload.
    pub data: String,
    /// The event ID, from which a client can resume the stream.
    pub id: Option<String>,
}

/// The parser's state: the incomplete line and event.
#[derive(Debug)]
pub(super) struct Parser {
    limit: usize,
    line: Vec<u8>,
    event: Event,
}

impl Parser {
    /// Creates a parser for events of at most `limit` bytes.
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, line: Vec::new(), event: Event::default() }
    }

    /// Consumes `bytes` and returns the events that are now complete. Ignores comments and unknown fields.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<Vec<Event>, Fault> {
        let mut events = Vec::new();
        for byte in bytes {
            if *byte != b'\n' {
                if self.line.len() + self.event.data.len() >= self.limit {
                    return Err(Fault::TooLarge(self.limit));
                }
                self.line.push(*byte);
                continue;
            }
            let line = String::from_utf8(std::mem::take(&mut self.line))
                .map_err(|_| Fault::Broken("an event is not UTF-8".to_owned()))?;
            events.extend(self.end_line(line.strip_suffix('\r').unwrap_or(&line)));
        }
        Ok(events)
    }

    fn end_line(&mut self, line: &str) -> Option<Event> {
        if line.is_empty() {
            let event = std::mem::take(&mut self.event);
            let data = event.data.trim_end_matches('\n').to_owned();
            return (!event.data.is_empty()).then_some(Event { data, ..event });
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.event.name),
            "id" => self.event.id = Some(value.to_owned()),
            "data" => {
                self.event.data.push_str(value);
                self.event.data.push('\n');
            }
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attach::wire::EVENT_MAX;

    fn event(name: &str, data: &str) -> Event {
        Event { name: name.to_owned(), data: data.to_owned(), id: None }
    }

    #[test]
    fn server_sent_events_parse_identically_for_any_chunk_boundary() {
        let text = b": hello\n\nevent: change\r\ndata: {\"a\":\r\ndata: 1}\r\n\r\nid: 7\nevent:settings\ndata:x\n\n";
        let expected = [event("change", "{\"a\":\n1}"), Event { id: Some("7".to_owned()), ..event("settings", "x") }];
        for cut in 0..text.len() {
            let mut parser = Parser::new(EVENT_MAX);
            let mut events = parser.push(&text[..cut]).unwrap();
            events.extend(parser.push(&text[cut..]).unwrap());
            assert_eq!(events, expected, "cut at {cut}");
        }
    }

    #[test]
    fn oversized_server_sent_event_is_refused() {
        let mut parser = Parser::new(EVENT_MAX);
        let line = [b"data: ".as_slice(), &vec![b'x'; EVENT_MAX / 2], b"\n"].concat();
        assert!(parser.push(&line).is_ok());
        assert!(matches!(parser.push(&line), Err(Fault::TooLarge(EVENT_MAX))));
    }
}
