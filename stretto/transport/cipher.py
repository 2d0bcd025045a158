"""Encrypts and signs single messages with a shared secret."""

from __future__ import annotations

import base64
import hmac

from cryptography.fernet import Fernet


def make_cipher(secret: str, purpose: str) -> Fernet:
    """Return a cipher whose messages are worthless for any other purpose."""
    return Fernet(base64.urlsafe_b64encode(hmac.digest(secret.encode(), purpose.encode(), "sha256")))
