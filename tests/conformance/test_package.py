"""The packed SDK outside the checkout, with the guide's and the README's programs, and the example."""

import json
import shutil
from textwrap import indent

import pytest

from tests.conformance.node import PACKAGE, node, pack, run
from tests.support.paths import ROOT
from tests.system.e2e.newcomer import Newcomer, blocks_of
from tq.version import VERSION

TSC = f"{PACKAGE}/node_modules/.bin/tsc --strict --skipDefaultLibCheck --module node16 --target es2022"
EXAMPLE = ROOT / "examples" / "node"
TYPED = """
import { App, chain, group, Restarted, TaskFailed, type Handle } from "tq-sdk";
import { startBroker } from "tq-sdk/testing";

const app = new App();
export const add = app.task("add", ({ n }: { n: number }, ctx) => ctx.step("add", async () => n + 1));
const greet = app.task("greet", { queue: "q" }, () => "hi");

type Results = [Handle<number>, string, [number, string], (number | TaskFailed)[]];

export async function typed(): Promise<Results> {
  await (await startBroker()).serve(app, { concurrency: 1 });
  // @ts-expect-error: the input is required
  await add.send();
  // @ts-expect-error: it has another type
  await add.send({ n: "1" });
  // @ts-expect-error: there is no such option
  await add.send({ n: 1 }, { max_retries: 1 });
  const scale = app.external<{ n: number; by?: number }, number, "n">("scale");
  chain(scale.s({ n: 1 }), scale.s({ by: 2 }), scale.s());
  // @ts-expect-error: the first parameter may be left out, but cannot have another type
  app.external<{ n: number }, number, "n">("square").s({ n: "1" });
  const items = (await greet.send()).stream<string>();
  for await (const item of items) if (!(item instanceof Restarted)) item.trim();
  return [
    await add.send({ n: 1 }),
    await (await chain(add.s({ n: 1 }), greet.s()).send()).result(),
    await (await group(add.s({ n: 1 }), greet.s()).send()).result(),
    await (await group([1].map((n) => add.s({ n })), { returnExceptions: true }).send()).result(),
  ];
}
"""
MIXED = """
import tq, { type Handle } from "tq-sdk";
import { add } from "./typed.cjs";

export const send = async (): Promise<Handle<number>> => tq.chain(add.s({ n: 1 })).send();
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """It has neither Node's types nor anything else of the checkout."""
    directory = tmp_path_factory.mktemp("project")
    pack(directory, tmp_path_factory.mktemp("source"))
    (directory / "package.json").write_text('{"type": "module"}')
    run(["npm", "install", "--no-audit", "--no-fund", f"./tq-sdk-{VERSION}.tgz"], directory)
    return directory


def test_it_has_one_dependency(project):
    installed = json.loads((project / "package-lock.json").read_text())["packages"]

    assert sorted(installed) == ["", "node_modules/@msgpack/msgpack", "node_modules/tq-sdk"]


def test_both_module_systems_get_its_types_and_the_same_classes(project):
    for name in ("typed.mts", "typed.cts"):
        (project / name).write_text(TYPED)
    (project / "mixed.mts").write_text(MIXED)
    run([*TSC.split(), "typed.mts", "typed.cts", "mixed.mts"], project)
    source = """
        import "./typed.mjs"; import "./typed.cjs"; import "./mixed.mjs";
        import { createRequire } from "node:module"; import { TaskFailed } from "tq-sdk";
        console.log(createRequire(import.meta.url)("tq-sdk").TaskFailed === TaskFailed);
    """

    assert run([node(), "--input-type=module", "--eval", source], project) == "true\n"


def test_a_bundler_gets_es_modules_with_the_same_exports(project):
    """Node follows a bundler's condition here. tests/interop runs real bundlers."""
    source = """
        import { createRequire } from "node:module"; import * as tq from "tq-sdk";
        const names = Object.keys(tq).filter((name) => !["__esModule", "module.exports"].includes(name));
        const files = Object.keys(createRequire(import.meta.url).cache);
        console.log(JSON.stringify([names, files.some((file) => file.includes("/tq-sdk/"))]));
    """
    (names, has_commonjs), bundled = (
        json.loads(run([node(), *flags, "--input-type=module", "--eval", source], project))
        for flags in ([], ["--conditions=module"])
    )

    assert has_commonjs
    assert bundled == [names, False]


def test_the_guide_works_as_printed(project):
    _install, tasks, generate, send, worker, external, call, stand_in, *_ = blocks_of(
        "docs/integrations/typescript.md"
    )
    (project / "shop.py").write_text(f"{tasks.text}\n\n{external.text}")
    (project / "test_shop.py").write_text(
        f"import shop, tq\n\ndef test_render(tq_app):\n{indent(stand_in.text, '    ')}\n"
        "    assert tq_app.finish(shop.render.send('a.example')) == 'a page'\n"
    )
    (project / "send.mts").write_text(send.text)
    (project / "worker.mts").write_text(worker.text)

    with Newcomer(project) as reader:
        reader.shell(
            f"{generate.text}\ntq-admin typescript shop:app --check tasks.mts\n{TSC} send.mts worker.mts"
        )
        assert "1 passed" in reader.shell("python -m pytest test_shop.py")
        reader.start_broker("tq-broker --host 127.0.0.1 --data-dir guide")
        reader.start("tq-worker shop:app")
        node_worker = reader.start_program([node(), "worker.mjs"])
        assert reader.shell("node send.mjs").split() == ["tq", "has", "a"] * 2
        assert reader.shell(call.text) == call.text.partition("  # ")[2]
        assert node_worker.stop() == 0


def test_the_example_is_up_to_date_and_works(tmp_path):
    shutil.copy(EXAMPLE / "shop.py", tmp_path)

    with Newcomer(tmp_path) as reader:
        reader.shell(f"tq-admin typescript shop:app --check {EXAMPLE}/tasks.ts")
        reader.start_dev("tq-worker shop:app --dev")
        reader.start_program([node(), str(EXAMPLE / "dist" / "worker.js")])
        request, receipt = reader.shell(f"node {EXAMPLE}/dist/send.js").splitlines()

    assert request == "please pay 11.25"
    assert receipt.startswith("acme paid 11.25 by visa; receipt ")
