//! Helpers for parsing and escaping libvirt domain XML.

use std::fmt::Write;

use landfall_proto::{Class, Refusal};
use roxmltree::{Document, Node};

use crate::codes;

/// Parses `text`. Fails unless the root element is `<domain>`.
pub(crate) fn parse_domain(text: &str) -> Result<Document<'_>, Refusal> {
    let parse_error = |why: String| {
        Refusal::new(Class::Failed, codes::DOMAIN_UNREADABLE, format!("the VM's XML definition cannot be read: {why}"))
            .remedy("validate the definition with `virsh dumpxml VM > vm.xml; virt-xml-validate vm.xml domain`")
    };
    let document = Document::parse(text).map_err(|error| parse_error(error.to_string()))?;
    if document.root_element().has_tag_name("domain") {
        return Ok(document);
    }
    Err(parse_error(format!("it begins with <{}>, not with <domain>", document.root_element().tag_name().name())))
}

/// Returns the first child element with the given name and no namespace.
pub(crate) fn child<'a, 't>(element: Node<'a, 't>, name: &str) -> Option<Node<'a, 't>> {
    element.children().find(|child| child.has_tag_name(name) && child.tag_name().namespace().is_none())
}

/// Returns an element's text, joined across comments and CDATA sections.
pub(crate) fn text_content(element: Node<'_, '_>) -> String {
    element.children().filter(Node::is_text).filter_map(|text| text.text()).collect()
}

/// Escapes `text` for use in an element, or in an attribute with either kind of quotes.
pub(crate) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\'' => out.push_str("&apos;"),
            '"' => out.push_str("&quot;"),
            // In an attribute, a parser would normalize these characters to spaces.
            '\t' | '\n' | '\r' => _ = write!(out, "&#{};", u32::from(letter)),
            letter => out.push(letter),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_text_round_trips_in_attributes_and_content() {
        for text in ["a&b <c> 'd' \"e\"", "line\nbreak\ttab\rend", "&amp;", "ü"] {
            let xml = format!("<domain a='{0}' b=\"{0}\">{0}</domain>", escaped(text));
            let document = parse_domain(&xml).unwrap();
            let domain = document.root_element();
            assert_eq!([domain.attribute("a"), domain.attribute("b"), domain.text()], [Some(text); 3]);
        }
        let parts = parse_domain("<domain>a<!-- b --><![CDATA[<c>]]>&amp;d</domain>").unwrap();
        assert_eq!(text_content(parts.root_element()), "a<c>&d");
    }

    #[test]
    fn non_domain_or_malformed_xml_is_refused() {
        let refusal = parse_domain("<network/>").unwrap_err();
        assert!(refusal.message.contains("<network>") && refusal.remedy.is_some(), "{refusal}");
        assert_eq!(parse_domain("<domain>").unwrap_err().code, "domain_unreadable");
        assert_eq!(parse_domain("<!DOCTYPE d [<!ENTITY e 'x'>]><domain/>").unwrap_err().code, "domain_unreadable");
    }
}
