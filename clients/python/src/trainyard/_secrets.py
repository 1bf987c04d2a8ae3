"""Decides whether a variable holds a credential. The rules are those of the command's `secret_values`, and a test compares the two."""

from __future__ import annotations

import re

SWITCHES = "0 1 true false yes no on off none null".split()
ACCESS_WORDS = """
    ACCESS ACCOUNT ADMIN API APP AUTH AWS AZURE CLIENT ENCRYPTION HF JWT LICENSE MASTER OPENAI PASSWORD PRIVATE SECRET SIGNING STORAGE
    WANDB
""".split()
TOKENIZER_WORDS = "BOS CLS END EOS IMAGE MASK MAX MIN NUM PAD PER SEP SPECIAL START STOP UNK".split()
CREDENTIAL_WORDS = """
    APIKEY AUTH AUTHORIZATION COOKIE CREDENTIAL CREDENTIALS DSN KEY PASSWD PASSWORD SAS SECRET TOKEN WEBHOOK
""".split()
SETTING_WORDS = "COLUMN DIR ENDPOINT FIELD FILE HOST ID METHOD MODE MODEL NAME PATH PREFIX TYPE URI URL USER USERNAME".split()
TOKEN_PREFIXES = """
    AIza AKIA ASIA eyJ gho_ ghp_ ghs_ github_pat_ glpat- hf_ nvapi- pypi- sk- sk_live_ ty_ tyv_ wandb_v1_ xoxb- xoxp-
""".split()
SECRET_NAME = re.compile(r"(?i)(TOKEN|SECRET|PASSWORD|PASSWD|PASSPHRASE|APIKEY|_PWD|WEBHOOK(_URL)?|(^|[-_.])(KEY|PASS|PAT|PW))[0-9_]*$")
CREDENTIAL_PART = re.compile(
    r"(?i)://[^/? :]*:[^/? ]+@|((account|access_?|api[-_]?)key|password|;pwd|secret|signature|[?&]sig|[?&]token|access_token)="
    r'|"password":|secret":|authorization[:=]|bearer |private key-----|hooks\.slack\.com/|/api/webhooks/|\.webhook\.office\.com/'
)


def has_credential(value: str) -> bool:
    """Whether the text has a well-known form of credential."""
    tokens = [word for word in re.findall("[-_a-zA-Z0-9]+", value) if word.startswith(tuple(TOKEN_PREFIXES))]
    return bool(CREDENTIAL_PART.search(value)) or any(re.search("[^-_]{16}", token) for token in tokens)


def looks_secret(name: str, value: str) -> bool:
    """Whether a variable holds a credential, judged by its name and its value."""
    if has_credential(value):
        return True
    if not value or value.lower() in SWITCHES:
        return False
    words = re.findall("[A-Z]+", name.upper()) or [""]
    size = len(value.encode(errors="replace"))

    def has(known: list[str]) -> bool:
        return any(word in known for word in words)

    # Such as `label` or `eval/top1_loss`. A generated credential has capitals, longer words or more digits.
    is_readable = size <= 24 and not re.search("[^a-z0-9_/.]|[a-z0-9]{13}|[0-9].*[0-9]", value)
    is_marker = value[0] in "<[" and value[-1] in ">]"
    if SECRET_NAME.search(name):
        settings = {
            "TOKEN": is_marker or size < 4 or has(TOKENIZER_WORDS) and size < 16,
            "KEY": is_readable or size < 6 or bool(re.fullmatch(r"\+?[0-9]{1,24}", value)) and int(value) < 1 << 32,
            "PASS": size <= 2,
            "PAT": size <= 2,
        }
        return has(ACCESS_WORDS) or not settings.get(words[-1])
    is_setting = words[-1] in SETTING_WORDS or is_marker or value[0] in "/~.$" or is_readable and not has(ACCESS_WORDS)
    return has(CREDENTIAL_WORDS) and size >= 8 and any(map(str.isalpha, value)) and not is_setting
