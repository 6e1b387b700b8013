"""Finds the fields of an event that a list of paths names. Pure.

The paths are merged into a tree, so each value is visited once however many paths lead to it.

With spellings, the tree has the words of the keys instead. A path then also finds the fields that
have the same words, however they are divided among keys. The first key is always compared as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from spillway.contract.field_paths import PATHS_MAX, Path, stands_for_items

Spelling = Callable[[str], tuple[str, ...]]  # returns the words of a key, at least one
# Begins each word in the tree, so that the 2 of `line_2` is not taken for an index.
_WORD: Final = "_"
_DOTS_MAX: Final = 10  # of one key count as the steps of a path, which bounds the work for it


class Field:
    """One entry of an object or one item of an array, with its container, so that it can be
    changed."""

    def __init__(self, parent: Any, name: str | int, value: Any) -> None:
        self.parent = parent
        self.name = name
        self.value = value


class _Node:
    """A node of the tree. It stands for the paths that begin with the same keys."""

    def __init__(self) -> None:
        self.by_name: dict[str, _Node] = {}
        self.after_names: list[tuple[str, list[_Node]]] = []  # `by_name`, ready for `_search`
        self.any_name: _Node | None = None
        self.for_items: list[_Node] = []  # those of the above whose key is a star or an index
        self.ends = False  # whether a path ends here
        # A path that has only stars and indexes left names an array as a whole, or its items.
        self.ends_with_array = False
        self.ends_with_items = False

    def child(self, key: str | None) -> _Node:
        """Returns the node after a key, and adds it if it is new."""
        node = self.any_name if key is None else self.by_name.get(key)
        if node is None:
            node = _Node()
            if key is None:
                self.any_name = node
            else:
                self.by_name[key] = node
                self.after_names.append((key, [node]))
            if stands_for_items(key):
                self.for_items.append(node)
        return node


class FieldSearch:
    """Searches events for the fields of some paths."""

    def __init__(
        self, paths: Sequence[Path], *, each_item: bool = False, spellings: Sequence[Spelling] = ()
    ) -> None:
        """With `each_item`, a path that ends with a star or an index finds the items of an array
        one by one. Otherwise it finds the array."""
        self._start = [_Node()]
        self._spellings = tuple(spellings)
        self.branches = 0
        """The number of stars and indexes. The work for each value can grow with it."""

        if spellings:
            paths = [_in_words(path, spelling) for path in paths for spelling in spellings]
        for path in paths:
            nodes = list(self._start)
            for key in path:
                nodes.append(nodes[-1].child(key))
                self.branches += stands_for_items(key)
            nodes[-1].ends = True
            for depth in range(len(path) - 1, 0, -1):
                if not stands_for_items(path[depth]):
                    break
                nodes[depth].ends_with_array = not each_item
                nodes[depth].ends_with_items = each_item

    def fields_in(self, event: Any) -> list[Field]:
        """Returns each named field once, except for those inside another one."""
        found: list[Field] = []
        self._search(event, self._start, found)
        return found

    def depth_of(self, keys: Sequence[str]) -> int:
        """Returns how many of a field's keys lead to one that may be named, or 0. The keys do not
        show where there are arrays."""
        nodes = self._start
        for depth, key in enumerate(keys, 1):
            nodes = self._following(key, nodes)
            if any(node.ends for node in nodes):
                return depth
            nodes = list(dict.fromkeys(nodes + [one for node in nodes for one in node.for_items]))
        return 0

    def _search(self, value: Any, nodes: list[_Node], found: list[Field]) -> None:
        """Adds the named fields below a value to `found`. `nodes` are the tree's nodes that lead
        to it."""
        if isinstance(value, dict):
            # Without a star, looking up the keys that the paths name is faster than reading every
            # key. Rules that each have many paths can name thousands, which would make it slower.
            if (
                not self._spellings
                and len(nodes) == 1
                and nodes[0].any_name is None
                and len(nodes[0].after_names) <= PATHS_MAX
            ):
                for name, following in nodes[0].after_names:
                    if name in value:
                        self._visit(value, name, following, found)
            else:
                for name in value:
                    if following := self._following(name, nodes):
                        self._visit(value, name, following, found)
        elif isinstance(value, list):
            # A star or an index may stand for the items, or else for a key in them.
            if after_items := [child for node in nodes for child in node.for_items]:
                nodes = list(dict.fromkeys(nodes + after_items))
            for item in value:
                self._search(item, nodes, found)

    def _visit(
        self, parent: dict[str, Any], name: str, nodes: list[_Node], found: list[Field]
    ) -> None:
        value = parent[name]
        for node in nodes:
            if node.ends or (node.ends_with_array and isinstance(value, list)):
                found.append(Field(parent, name, value))
                return
        if isinstance(value, list) and any(node.ends_with_items for node in nodes):
            self._visit_items(value, nodes, found)
        else:
            self._search(value, nodes, found)

    def _visit_items(self, items: list[Any], nodes: list[_Node], found: list[Field]) -> None:
        """Finds all that is in an array. If the paths go deeper than an item does, as `a.*.*` does
        in an array of texts, they find that item, so that it is not left readable."""
        following = [child for node in nodes for child in node.for_items]
        goes_deeper = not any(node.ends for node in following)
        has_all_keys = any(node.any_name is not None and node.any_name.ends for node in following)
        nodes = list(dict.fromkeys(nodes + following))
        for index, item in enumerate(items):
            if goes_deeper and isinstance(item, list):
                self._visit_items(item, nodes, found)
            elif goes_deeper and has_all_keys and isinstance(item, dict):
                self._search(item, nodes, found)
            else:
                found.append(Field(items, index, item))

    def _following(self, name: str, nodes: list[_Node]) -> list[_Node]:
        """Returns the nodes that a key leads to."""
        if not self._spellings or (nodes and nodes[0] is self._start[0]):
            return _after(name, nodes)
        following: list[_Node] = []
        parts = name.split(".", _DOTS_MAX)
        for spelling in self._spellings:
            following += _after_words(spelling(name), nodes)
            # The key "home.zip" is a flattened path, so the rule for "home" covers it.
            for end in range(1, len(parts)):
                outer = _after_words(spelling(".".join(parts[:end])), nodes)
                following += [node for node in outer if node.ends]
        return list(dict.fromkeys(following))


def _after(name: str, nodes: list[_Node]) -> list[_Node]:
    """Returns the children of these nodes that a key leads to."""
    following = []
    for node in nodes:
        if (child := node.by_name.get(name)) is not None:
            following.append(child)
        if node.any_name is not None:
            following.append(node.any_name)
    return following


def _after_words(words: tuple[str, ...], nodes: list[_Node]) -> list[_Node]:
    """Returns the nodes that the words of one key lead to. A star takes one or more of them."""
    stars: list[_Node] = []
    for word in words:
        following = []
        for node in nodes:
            if (child := node.by_name.get(_WORD + word)) is not None:
                following.append(child)
            if word.isdecimal() and (child := node.by_name.get(word)) is not None:
                following.append(child)
            if node.any_name is not None and node.any_name not in stars:
                stars.append(node.any_name)
        if not (nodes := following + stars):
            break
    return nodes


def _in_words(path: Path, spelling: Spelling) -> Path:
    words = list(path[:1])
    for key in path[1:]:
        if key is None or stands_for_items(key):
            words.append(key)
        else:
            words += [_WORD + word for word in spelling(key)]
    return tuple(words)
