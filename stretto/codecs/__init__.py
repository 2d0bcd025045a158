"""Gradient compression. To add a codec, write one file here and import its class below."""

from stretto.codecs.chain import Chain
from stretto.codecs.dct_topk import DctTopK
from stretto.codecs.error_feedback import Feedback
from stretto.codecs.float8 import Fp8, Natural
from stretto.codecs.float16 import Bf16, Fp16
from stretto.codecs.identity import Identity
from stretto.codecs.integers import Int2, Int4, Int8, Ternary
from stretto.codecs.lowrank import LowRank
from stretto.codecs.per_layer import PerLayer
from stretto.codecs.randomk import RandomK
from stretto.codecs.scaled import ScaledInt4, ScaledInt8
from stretto.codecs.sign import Sign
from stretto.codecs.topk import Threshold, TopK

__all__ = [
    "Bf16",
    "Chain",
    "DctTopK",
    "Feedback",
    "Fp8",
    "Fp16",
    "Identity",
    "Int2",
    "Int4",
    "Int8",
    "LowRank",
    "Natural",
    "PerLayer",
    "RandomK",
    "ScaledInt4",
    "ScaledInt8",
    "Sign",
    "Ternary",
    "Threshold",
    "TopK",
]
