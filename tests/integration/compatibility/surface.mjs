// Prints each export of the built TypeScript SDK in the working directory, followed by its members.
import { createRequire } from "node:module";
import { resolve } from "node:path";

const ts = createRequire(resolve("package.json"))("typescript");
const entry = resolve("dist/index.d.ts");
const program = ts.createProgram([entry], { strict: true, target: ts.ScriptTarget.ES2022, skipLibCheck: true });
const checker = program.getTypeChecker();
const isOwn = (member) => member.declarations?.[0].getSourceFile().fileName.startsWith(resolve("dist"));

for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(entry)))) {
  const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  const members = [checker.getDeclaredTypeOfSymbol(symbol), checker.getTypeOfSymbol(symbol)]
    .flatMap((type) => type.getProperties())
    .filter((member) => isOwn(member) && /^\w+$/.test(member.name) && !member.name.startsWith("_"));
  console.log(exported.name, ...members.map((member) => member.name));
}
