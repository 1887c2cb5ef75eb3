"""Code that keeps data never takes a failure to read a path for the path's absence."""

import ast

from tests.static.sources import name_of, nodes_of, sources, tree_of

FORGIVING = ("exists", "is_file", "is_dir", "isfile", "isdir", "rglob")
ALLOWED = {
    "tq/admin/deployment/environment_name.py": "it runs without tq, and pip reports a missing file",
    "tq/broker/admission/rejoin.py": "an estimate of disk space",
    "tq/broker/api/rest/routes/dashboard.py": "the files of tq's own package",
    "tq/broker/stackduck/stores/postgres_connection.py": "it looks for a file as libpq does",
}


def forgives(node):
    match node:
        case ast.Call(ast.Attribute(owner, name), arguments) if name in FORGIVING:
            return not arguments or name == "rglob" or ast.unparse(owner) == "os.path"
    return False


def test_the_broker_the_admin_and_the_object_store_use_host_paths():
    checked = sources("tq/broker/*.py", "tq/admin/*.py", "tq/app/values/*.py", "tq/object_stores/*.py")

    assert {name_of(path) for path in checked if any(map(forgives, nodes_of(tree_of(path))))} == set(ALLOWED)
