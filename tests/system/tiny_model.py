"""Writes a 250 KB language model in GGUF format, which real inference engines can load.

The model answers every prompt by repeating the token ` hello`.
"""

import struct

WIDTH = 64
TOKENS = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "\u2581hello"]
UNKNOWN, CONTROL, BYTE, NORMAL = 2, 3, 6, 1
KEYS = {
    "general.architecture": "llama",
    "general.file_type": 0,
    "llama.context_length": 2048,
    "llama.embedding_length": WIDTH,
    "llama.feed_forward_length": WIDTH,
    "llama.block_count": 1,
    "llama.attention.head_count": 1,
    "llama.attention.head_count_kv": 1,
    "llama.attention.layer_norm_rms_epsilon": 1e-5,
    "tokenizer.ggml.model": "llama",
    "tokenizer.ggml.tokens": TOKENS,
    "tokenizer.ggml.scores": [0.0] * len(TOKENS),
    "tokenizer.ggml.token_type": [UNKNOWN, CONTROL, CONTROL, *[BYTE] * 256, NORMAL],
}
# These weight matrices of the model's single transformer block are all zero, so the block leaves its input unchanged.
MATRICES = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
# These are the model's weights. In the output matrix, only the row of the token "hello" is non-zero, so the model
# always predicts that token.
TENSORS = {
    "token_embd": [1.0] * WIDTH * len(TOKENS),
    "output": [0.0] * WIDTH * (len(TOKENS) - 1) + [1.0] * WIDTH,
    **{name: [1.0] * WIDTH for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm")},
    **{f"blk.0.{name}": [0.0] * WIDTH * WIDTH for name in MATRICES},
}
UINT32, INT32, FLOAT32, STRING, ARRAY = 4, 5, 6, 8, 9


def _encode_gguf_value(value):
    """Returns the GGUF type code of a metadata value, and the value encoded as bytes."""
    if isinstance(value, str):
        return STRING, struct.pack("<Q", len(value.encode())) + value.encode()
    if isinstance(value, list):
        kind = INT32 if isinstance(value[0], int) else _encode_gguf_value(value[0])[0]
        return ARRAY, struct.pack("<IQ", kind, len(value)) + b"".join(_encode_gguf_value(item)[1] for item in value)
    return (FLOAT32, struct.pack("<f", value)) if isinstance(value, float) else (UINT32, struct.pack("<I", value))


def write(path):
    """Writes the tiny test model to `path` as a GGUF file, and returns `path`."""
    # The header starts with the format version (3), the number of tensors and the number of metadata entries.
    header = b"GGUF" + struct.pack("<IQQ", 3, len(TENSORS), len(KEYS))
    for key, value in KEYS.items():
        type_code, encoded = _encode_gguf_value(value)
        header += _encode_gguf_value(key)[1] + struct.pack("<I", type_code) + encoded

    # Describe each tensor in the header by its name, shape, element type (0 is float32) and offset in the data.
    data = b""
    for name, numbers in TENSORS.items():
        shape = [WIDTH] if len(numbers) == WIDTH else [WIDTH, len(numbers) // WIDTH]
        header += _encode_gguf_value(f"{name}.weight")[1] + struct.pack(
            f"<I{len(shape)}QIQ", len(shape), *shape, 0, len(data)
        )
        data += struct.pack(f"<{len(numbers)}f", *numbers)

    # Pad the header, because the tensor data must start at a multiple of 32 bytes.
    path.write_bytes(header + bytes(-len(header) % 32) + data)
    return path
