//! The text format of join tokens and pairing codes, and proofs of knowing their secret without sending it.

use data_encoding::BASE64URL_NOPAD;
use ring::hmac;

use crate::codec;
use crate::codes;
use crate::limits::CONTROL_FRAME_MAX;
use crate::message::join::{INVITATION_AGENTS, Invitation};
use crate::refusal::{Class, Refusal};

/// The purpose of an invitation. Each purpose has its own text prefix, so tokens and codes cannot be mixed up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A node joins a cluster.
    Join,
    /// Two clusters pair.
    Pair,
}

impl Purpose {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Join => "landfall-join-",
            Self::Pair => "landfall-pair-",
        }
    }

    /// Returns the command that creates this kind of invitation.
    const fn command(self) -> &'static str {
        match self {
            Self::Join => "`landfall token create`",
            Self::Pair => "`landfall peer invite`",
        }
    }

    const fn field(self) -> &'static str {
        match self {
            Self::Join => "token",
            Self::Pair => "code",
        }
    }
}

/// The length of the trailing checksum in bytes. It misses one typo in four billion.
const CHECKSUM_LEN: usize = 4;

/// Encodes `invitation` as a join token or pairing code.
pub fn to_text(purpose: Purpose, invitation: &Invitation) -> Result<String, Refusal> {
    let mut bytes = codec::encode(invitation)
        .map_err(|error| Refusal::new(Class::Failed, codes::ENCODING_FAILED, error.to_string()))?;
    let checksum = checksum(purpose, &bytes);
    bytes.extend_from_slice(&checksum);
    Ok(format!("{}{}", purpose.prefix(), BASE64URL_NOPAD.encode(&bytes)))
}

/// Parses a join token or pairing code. Ignores whitespace, because terminals wrap long lines. Errors never quote the
/// text, which is secret.
pub fn from_text(purpose: Purpose, text: &str) -> Result<Invitation, Refusal> {
    let (field, command) = (purpose.field(), purpose.command());
    let (paste_remedy, recreate_remedy) =
        (format!("paste the complete text that {command} printed"), format!("create a new one with {command}"));
    let refuse = |problem: &str, remedy: &str| {
        Refusal::new(Class::Usage, codes::INVALID_VALUE, format!("{field}: {problem}")).field(field).remedy(remedy)
    };
    if text.len() > CONTROL_FRAME_MAX {
        return Err(refuse("the text is too long", &paste_remedy));
    }
    let text: String = text.chars().filter(|c| !c.is_whitespace()).collect();
    let Some(body) = text.strip_prefix(purpose.prefix()) else {
        return Err(
            match (purpose, text.starts_with(Purpose::Join.prefix()), text.starts_with(Purpose::Pair.prefix())) {
                (Purpose::Pair, true, _) => {
                    refuse("this is a join token, not a pairing code", "use it with `landfall cluster join`")
                }
                (Purpose::Join, _, true) => {
                    refuse("this is a pairing code, not a join token", "use it with `landfall peer accept`")
                }
                _ => refuse(&format!("the text does not begin with {}", purpose.prefix()), &paste_remedy),
            },
        );
    };
    let mistyped_error = || refuse("the text is mistyped or cut short", &paste_remedy);
    let bytes = BASE64URL_NOPAD.decode(body.as_bytes()).map_err(|_| mistyped_error())?;
    let (bytes, sum) = bytes.split_last_chunk::<CHECKSUM_LEN>().ok_or_else(mistyped_error)?;
    if checksum(purpose, bytes) != *sum {
        return Err(mistyped_error());
    }
    let invitation: Invitation = codec::decode(bytes).map_err(|error| {
        refuse(&error.to_string(), &format!("{recreate_remedy} on a host that runs this version of Landfall"))
    })?;
    match invitation.agents.len() {
        1..=INVITATION_AGENTS => Ok(invitation),
        _ => Err(refuse("the text lists no agent addresses, or too many", &recreate_remedy)),
    }
}

fn checksum(purpose: Purpose, bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(purpose.prefix().as_bytes());
    hasher.update(bytes);
    let mut sum = [0; CHECKSUM_LEN];
    hasher.finalize_xof().fill(&mut sum);
    sum
}

/// RFC 5705's label for the keying material that a proof covers.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-landfall-join-1";

/// Computes a proof of knowing `secret`, the secret of the token or code whose public ID is `ticket`. The proof is only
/// valid on this connection.
pub fn proof(connection: &quinn::Connection, ticket: u64, secret: &[u8; 32]) -> Result<[u8; 32], Refusal> {
    let material = export_key_material(connection, ticket)?;
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &material);
    let mut proof = [0; 32];
    proof.copy_from_slice(tag.as_ref());
    Ok(proof)
}

/// Returns true if the peer computed `proof` for this connection with the same secret. Compares in constant time.
pub fn is_proven(
    connection: &quinn::Connection,
    ticket: u64,
    secret: &[u8; 32],
    proof: &[u8; 32],
) -> Result<bool, Refusal> {
    let material = export_key_material(connection, ticket)?;
    Ok(hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, secret), &material, proof).is_ok())
}

fn export_key_material(connection: &quinn::Connection, ticket: u64) -> Result<[u8; 32], Refusal> {
    let mut material = [0; 32];
    connection.export_keying_material(&mut material, EXPORTER_LABEL, &ticket.to_be_bytes()).map_err(|_| {
        Refusal::new(Class::Failed, codes::EXPORTER_FAILED, "cannot export TLS keying material from the connection")
    })?;
    Ok(material)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Fingerprint, UnixMillis};

    fn invitation() -> Invitation {
        Invitation {
            ticket: 77,
            secret: [9; 32],
            ca: Fingerprint([3; 32]),
            cap: "r-broker-cap.contoso.com".parse().unwrap(),
            agents: vec!["10.0.0.11:7443".parse().unwrap(), "[fd00::2]:7443".parse().unwrap()],
            expires_at: UnixMillis(1_800_000_000_000),
            outside: Default::default(),
        }
    }

    #[test]
    fn join_token_round_trips_even_with_line_breaks() {
        let text = to_text(Purpose::Join, &invitation()).unwrap();
        assert!(text.starts_with("landfall-join-"), "{text}");
        assert!(text.len() < 240, "{} characters", text.len());
        let broken = format!("  {}\n   {}\n", &text[..70], &text[70..]);
        assert_eq!(from_text(Purpose::Join, &broken).unwrap(), invitation());
    }

    #[test]
    fn any_single_character_typo_in_token_is_rejected_without_echoing_secret() {
        let text = to_text(Purpose::Join, &invitation()).unwrap();
        for at in Purpose::Join.prefix().len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[at] = if wrong[at] == b'A' { b'B' } else { b'A' };
            let wrong = String::from_utf8(wrong).unwrap();
            let refusal = from_text(Purpose::Join, &wrong).unwrap_err();
            assert_eq!((refusal.class, refusal.field.as_deref()), (Class::Usage, Some("token")), "at {at}");
            assert!(!refusal.to_string().contains(&wrong[14..]), "{refusal}");
        }
        assert!(from_text(Purpose::Join, &text[..text.len() - 5]).unwrap_err().message.contains("mistyped"));
    }

    #[test]
    fn pairing_code_is_rejected_as_join_token() {
        let code = to_text(Purpose::Pair, &invitation()).unwrap();
        let refusal = from_text(Purpose::Join, &code).unwrap_err();
        assert!(refusal.message.contains("pairing code"), "{refusal}");
        assert!(from_text(Purpose::Join, &code.replace("pair", "join")).unwrap_err().message.contains("mistyped"));
    }
}
