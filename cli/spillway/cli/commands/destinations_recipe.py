"""Carries out `spillway destination apply --recipe`. A recipe is a ready-made destination for a
well-known service.

It merges the recipe into the stored destination, applies the command's other options, and stores
the result if that differs. Then it prints what changed, and which of the operator's own settings
were kept.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from spillway.cli.commands.destinations_apply import already_exists, as_json, change_lines
from spillway.cli.commands.dry_run import Validator
from spillway.cli.options.shared import Output
from spillway.cli.output.printing import print_json, remark, say

if TYPE_CHECKING:
    from spillway.client import Admin, Destination
    from spillway.client.files.recipes import Recipe


async def apply_recipe(
    admin: Admin,
    name: str,
    found: Recipe,
    blanks: Mapping[str, str],
    adjusted: Callable[[Destination], Destination],
    *,
    remove: Sequence[str],
    reset: bool,
    only_new: bool,
    dry_run: bool,
    output: Output,
) -> None:
    """Creates or changes one destination, unless somebody else changes it meanwhile. `adjusted`
    applies the command's other options."""
    from spillway.client import Destination, InvalidArgument
    from spillway.client.files.explicit_removals import emptied_by_blanks
    from spillway.client.files.policy_changes import compared
    from spillway.client.files.policy_file import in_file
    from spillway.client.files.recipes.applying import applied, worded_changes, worded_kept

    stored = (await admin.get_destinations([name])).get(name)
    old, created = stored or Destination(name), stored is None
    if only_new and not created:
        raise already_exists(name)
    merged = applied(found, blanks, old, reset)
    new = adjusted(merged.destination)
    remove = [*remove, *emptied_by_blanks(found, blanks)]
    try:
        if dry_run:
            new = await Validator(admin).check(new, remove)
        elif only_new:
            new = await admin.create_destination(new)
        elif compared(old, new, created)[1]:
            new = await admin.update_destination(new, create=True, remove=remove)
    except InvalidArgument as error:
        raise in_file(found.path, "", error) from None

    for warning in new.warnings:
        remark(f"spillway: warning: {warning}")
    result, changes = compared(old, new, created, for_programs=output is Output.JSON)
    kept = worded_kept(merged, changes)
    if output is Output.JSON:
        print_json([as_json(name, result, changes, dry_run) | {"kept": kept}])
    else:
        say(
            "\n  ".join(
                [
                    *change_lines(name, result, {}, dry_run),
                    *worded_changes(found, new, changes, created),
                    *kept,
                ]
            )
        )
