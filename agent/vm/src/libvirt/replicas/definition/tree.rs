//! A mutable XML tree for comparing, merging and editing definitions. Output is always serialized from the tree.

use std::fmt;

use landfall_proto::{Class, Refusal};
use roxmltree::Node;

use crate::codes;
use crate::xml::{escaped, parse_domain, text_content};

/// The maximum nesting depth, equal to that of libvirt's parser. Each backing file of a disk adds a level.
const MAX_DEPTH: usize = 256;

/// An XML element. Names include their prefix, and each element declares the namespaces that its parent lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Element {
    /// The tag name.
    pub name: String,
    /// The attributes, as pairs of name and value.
    pub attributes: Vec<(String, String)>,
    /// The text content. Empty if it is only whitespace.
    pub text: String,
    /// The child elements.
    pub children: Vec<Element>,
}

impl Element {
    /// Parses the XML of a libvirt domain.
    pub fn domain(xml: &str) -> Result<Self, Refusal> {
        let document = parse_domain(xml)?;
        let domain = Self::from_node(document.root_element(), ("", ""), "", 0).filter(|root| root.name == "domain");
        domain.filter(|root| root.get("xmlns").is_none()).ok_or_else(|| {
            let message = format!(
                "the VM's XML definition has a namespace on its root element, or is nested more than {MAX_DEPTH} \
                 levels deep"
            );
            Refusal::new(Class::Failed, codes::DOMAIN_UNREADABLE, message)
                .remedy("check the output of `virsh dumpxml VM` at the primary site")
        })
    }

    /// Converts `node` recursively. `inherited` is the parent's prefix and namespace; `default` the default namespace.
    fn from_node<'a>(node: Node<'a, '_>, inherited: (&str, &str), default: &'a str, depth: usize) -> Option<Self> {
        let source = node.document().input_text();
        let name = source[node.range().start + 1..].split([' ', '\t', '\r', '\n', '/', '>']).next()?;
        let (prefix, namespace) = (namespace_prefix(name), node.tag_name().namespace().unwrap_or_default());
        let mut element = Self::new(name);
        if prefix.is_empty() && namespace != default {
            element.set("xmlns", namespace);
        } else if !["", "xml"].contains(&prefix) && (prefix, namespace) != inherited {
            element.set(&format!("xmlns:{prefix}"), namespace);
        }
        for attribute in node.attributes() {
            let name = &source[attribute.range_qname()];
            if let Some(namespace) =
                attribute.namespace().filter(|_| ![prefix, "xml"].contains(&namespace_prefix(name)))
            {
                element.set(&format!("xmlns:{}", namespace_prefix(name)), namespace);
            }
            element.attributes.push((name.to_owned(), attribute.value().to_owned()));
        }
        let default = if prefix.is_empty() { namespace } else { default };
        for child in node.children().filter(Node::is_element) {
            (depth < MAX_DEPTH).then_some(())?;
            element.children.push(Self::from_node(child, (prefix, namespace), default, depth + 1)?);
        }
        let text = text_content(node);
        let keeps_whitespace = element.children.is_empty() && !text.trim().is_empty();
        element.text = if keeps_whitespace { text } else { text.trim().to_owned() };
        Some(element)
    }

    /// Creates an empty element.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Sets an attribute and returns the element.
    #[must_use]
    pub fn with(mut self, attribute: &str, value: &str) -> Self {
        self.set(attribute, value);
        self
    }

    /// Sets the text and returns the element.
    #[must_use]
    pub fn with_text(self, text: &str) -> Self {
        Self { text: text.to_owned(), ..self }
    }

    /// Appends a child and returns the element.
    #[must_use]
    pub fn with_child(mut self, child: Self) -> Self {
        self.children.push(child);
        self
    }

    /// Returns the value of an attribute.
    pub fn get(&self, attribute: &str) -> Option<&str> {
        self.attributes.iter().find(|(name, _)| name == attribute).map(|(_, value)| value.as_str())
    }

    /// Returns a mutable reference to the value of an attribute.
    pub fn get_mut(&mut self, attribute: &str) -> Option<&mut String> {
        self.attributes.iter_mut().find(|(name, _)| name == attribute).map(|(_, value)| value)
    }

    /// Returns true if the attribute has one of `values`.
    pub fn is(&self, attribute: &str, values: &[&str]) -> bool {
        self.get(attribute).is_some_and(|value| values.contains(&value))
    }

    /// Sets an attribute, replacing any previous value.
    pub fn set(&mut self, attribute: &str, value: &str) {
        match self.get_mut(attribute) {
            Some(old) => value.clone_into(old),
            None => self.attributes.push((attribute.to_owned(), value.to_owned())),
        }
    }

    /// Removes the given attributes.
    pub fn unset(&mut self, attributes: &[&str]) {
        self.attributes.retain(|(name, _)| !attributes.contains(&name.as_str()));
    }

    /// Returns the first child named `name`.
    pub fn child(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| child.name == name)
    }

    /// Returns a mutable reference to the first child named `name`.
    pub fn child_mut(&mut self, name: &str) -> Option<&mut Self> {
        self.children.iter_mut().find(|child| child.name == name)
    }

    /// Returns the first child named `name`, appending an empty one if there is none.
    pub fn ensure(&mut self, name: &str) -> &mut Self {
        let at = self.children.iter().position(|child| child.name == name).unwrap_or_else(|| {
            self.children.push(Self::new(name));
            self.children.len() - 1
        });
        &mut self.children[at]
    }

    /// Returns an attribute of the first child named `name`.
    pub fn of_child(&self, name: &str, attribute: &str) -> Option<&str> {
        self.child(name)?.get(attribute)
    }

    /// Returns all elements at a relative path such as `devices/disk`.
    pub fn all(&self, path: &str) -> Vec<&Self> {
        path.split('/').fold(vec![self], |parents, name| {
            parents.into_iter().flat_map(|parent| &parent.children).filter(|child| child.name == name).collect()
        })
    }

    /// Returns mutable references to all elements at a relative path such as `devices/disk`.
    pub fn all_mut(&mut self, path: &str) -> Vec<&mut Self> {
        path.split('/').fold(vec![self], |parents, name| {
            parents.into_iter().flat_map(|parent| &mut parent.children).filter(|child| child.name == name).collect()
        })
    }

    /// Removes the children that have one of these names.
    pub fn remove(&mut self, names: &[&str]) {
        self.children.retain(|child| !names.contains(&child.name.as_str()));
    }

    fn write_indented(&self, out: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let (name, indent) = (&self.name, 2 * depth);
        write!(out, "{:indent$}<{name}", "")?;
        for (attribute, value) in &self.attributes {
            write!(out, " {attribute}='{}'", escaped(value))?;
        }
        match (self.text.is_empty(), self.children.is_empty()) {
            (true, true) => writeln!(out, "/>"),
            (false, true) => writeln!(out, ">{}</{name}>", escaped(&self.text)),
            (_, false) => {
                writeln!(out, ">{}", escaped(&self.text))?;
                self.children.iter().try_for_each(|child| child.write_indented(out, depth + 1))?;
                writeln!(out, "{:indent$}</{name}>", "")
            }
        }
    }
}

impl fmt::Display for Element {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_indented(out, 0)
    }
}

fn namespace_prefix(name: &str) -> &str {
    name.split_once(':').map_or("", |(prefix, _)| prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xml_tree_round_trips_with_namespaces() {
        let xml = "<domain xmlns:q='urn:q' xmlns:unused='urn:u'><!-- c --><title> a &amp; <![CDATA[<b>]]>\n</title>\
                   <q:line q:a='1'><q:arg value='\"&apos;&#10;'/><plain/></q:line>\
                   <metadata><x xmlns='urn:x' q:b='2' xml:lang='de'>mixed<y/><z xmlns=''/></x></metadata></domain>";
        let domain = Element::domain(xml).unwrap();
        assert_eq!(Element::domain(&domain.to_string()).unwrap(), domain);
        assert_eq!(domain.child("title").unwrap().text, " a & <b>\n");
        assert!(domain.attributes.is_empty() && domain.of_child("q:line", "xmlns:q") == Some("urn:q"));
        assert_eq!(domain.all("metadata/x/z")[0].get("xmlns"), Some(""));
        assert_eq!(domain.all("metadata/x")[0].get("xmlns:q"), Some("urn:q"));
    }

    #[test]
    fn xml_nesting_depth_is_limited() {
        let nested = |levels| format!("<domain>{}{}</domain>", "<a>".repeat(levels), "</a>".repeat(levels));
        assert!(Element::domain(&nested(MAX_DEPTH)).is_ok());
        assert_eq!(Element::domain(&nested(100_000)).unwrap_err().code, "domain_unreadable");
        assert!(Element::domain("<domain xmlns='urn:x'/>").is_err());
    }
}
