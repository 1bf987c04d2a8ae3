//! Checks the signature of a JSON Web Token against the provider's key set (RFC 7515, 7517 and
//! 7518).
//!
//! `ring`, which TLS needs anyway, does the cryptography. `jsonwebtoken` cannot use it without an
//! adapter of this size, and would otherwise add a second implementation of every algorithm.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{
    self, EcdsaVerificationAlgorithm, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;

/// An accepted algorithm. All use public keys: `none` and shared secrets are refused.
#[derive(Clone, Copy)]
pub(super) enum Algorithm {
    Rsa(&'static RsaParameters),
    Ecdsa(&'static EcdsaVerificationAlgorithm),
    Ed25519,
}

impl Algorithm {
    pub(super) fn named(name: &Value) -> Option<Self> {
        Some(match name.as_str()? {
            "RS256" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            "PS384" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            "PS512" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            "ES256" => Self::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED),
            "ES384" => Self::Ecdsa(&signature::ECDSA_P384_SHA384_FIXED),
            "EdDSA" | "Ed25519" => Self::Ed25519,
            _ => return None,
        })
    }

    /// `Some` if `key` has this algorithm's type and made the signature.
    fn verify(self, key: &Value, message: &[u8], signature: &[u8]) -> Option<()> {
        let part = |name: &str| decode(key[name].as_str()?);
        // Some providers write a sign byte, which `ring` refuses.
        let number = |name: &str| -> Option<Vec<u8>> {
            Some(
                part(name)?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect(),
            )
        };
        let verified = match (self, key["kty"].as_str()?) {
            (Self::Rsa(parameters), "RSA") => {
                let (n, e) = (number("n")?, number("e")?);
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            (Self::Ecdsa(curve), "EC") => {
                const UNCOMPRESSED: u8 = 4;
                let point = [vec![UNCOMPRESSED], part("x")?, part("y")?].concat();
                UnparsedPublicKey::new(curve, point).verify(message, signature)
            }
            (Self::Ed25519, "OKP") if key["crv"] == "Ed25519" => {
                UnparsedPublicKey::new(&signature::ED25519, part("x")?).verify(message, signature)
            }
            _ => return None,
        };
        verified.ok()
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// The claims of a token that one of `keys` has signed.
///
/// # Errors
/// What is wrong with the token, to follow the words "the ID token".
pub(super) fn signed_claims(token: &str, keys: &[Value]) -> Result<Value, String> {
    const MALFORMED: &str = "is malformed (it is not a signed JWT)";
    let object = |part: &str| {
        serde_json::from_slice(&decode(part)?)
            .ok()
            .map(Value::Object)
    };
    let (message, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
    let (header, claims) = message.split_once('.').ok_or(MALFORMED)?;
    let (header, claims) = object(header).zip(object(claims)).ok_or(MALFORMED)?;
    let signature = decode(signature).ok_or(MALFORMED)?;
    let kind = header["typ"].as_str().unwrap_or("jwt").to_ascii_lowercase();
    let is_plain = matches!(kind.trim_start_matches("application/"), "jwt" | "jose");
    if !is_plain || !header["cty"].is_null() || !header["crit"].is_null() {
        return Err("has an unsupported `typ`, `cty` or `crit` in its header".to_owned());
    }
    let name = &header["alg"];
    let algorithm = Algorithm::named(name).ok_or_else(|| {
        format!("has an invalid signature (the algorithm {name} is not accepted)")
    })?;
    keys.iter()
        .filter(|key| header["kid"].is_null() || key["kid"] == header["kid"])
        .filter(|key| key["use"].is_null() || key["use"] == "sig")
        .filter(|key| key["alg"].is_null() || key["alg"] == *name)
        .find_map(|key| algorithm.verify(key, message.as_bytes(), &signature))
        .ok_or("has an invalid signature (no published key matches; RSA keys need 2048 bits)")?;
    Ok(claims)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The keys, and the tokens in one list of a file that `signed_tokens.mjs` made with OpenSSL.
    fn samples(list: &str) -> (Vec<Value>, Vec<String>) {
        let text = include_str!("../../../../../tests/data/signed_tokens.json");
        let all: Value = serde_json::from_str(text).unwrap();
        serde_json::from_value(json!([all["keys"], all[list]])).unwrap()
    }

    #[test]
    fn every_algorithm_accepts_only_the_signed_claims() {
        let (keys, tokens) = samples("valid");
        assert_eq!(tokens.len(), 10);
        for token in tokens {
            assert_eq!(signed_claims(&token, &keys).unwrap()["sub"], "17");
            let mut parts: Vec<&str> = token.split('.').collect();
            let other = URL_SAFE_NO_PAD.encode(r#"{"sub":"18"}"#);
            parts[1] = &other;
            let error = signed_claims(&parts.join("."), &keys).unwrap_err();
            assert!(error.contains("invalid signature"), "{error}");
        }
    }

    #[test]
    fn short_keys_other_kinds_of_token_and_malformed_text_are_refused() {
        let (keys, mut tokens) = samples("invalid");
        assert_eq!(tokens.len(), 5);
        tokens.extend(["", "..", "W10.W10.", "e30.e30.", "a.b.c.d.e"].map(String::from));
        for token in tokens {
            assert!(signed_claims(&token, &keys).is_err(), "{token}");
        }
    }

    #[test]
    fn a_key_is_used_only_as_its_provider_allows() {
        let (keys, tokens) = samples("valid");
        let modulus = decode(keys[0]["n"].as_str().unwrap()).unwrap();
        let with_sign = URL_SAFE_NO_PAD.encode([vec![0], modulus].concat()) + "=";
        for (field, value, is_valid) in [
            ("n", &*with_sign, true),
            ("use", "sig", true),
            ("use", "enc", false),
            ("alg", "RS256", true),
            ("alg", "PS256", false),
            ("kid", "other", false),
            ("kty", "oct", false),
        ] {
            let mut key = keys[0].clone();
            key[field] = value.into();
            let claims = signed_claims(&tokens[0], &[json!("unknown"), key]);
            assert_eq!(claims.is_ok(), is_valid, "{field}: {value}");
        }
    }
}
