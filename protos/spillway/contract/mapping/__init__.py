"""Defines the language of mappings, which nodes check and dispatchers evaluate. Pure, but for `child`.

`language` and `checks` load the CEL engine, so programs import them only when they meet a mapping.
"""
