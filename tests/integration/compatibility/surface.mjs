// Prints the public surface of the built TypeScript SDK in the working directory, in the format of surface.py.
import { createRequire } from "node:module";
import { resolve } from "node:path";

const ts = createRequire(resolve("package.json"))("typescript");
const entry = resolve("dist/index.d.ts");
const program = ts.createProgram([entry], { strict: true, target: ts.ScriptTarget.ES2022, skipLibCheck: true });
const checker = program.getTypeChecker();
const surface = new Map();

function add(name, ...facts) {
  if (!surface.has(name)) surface.set(name, new Set());
  for (const fact of facts) surface.get(name).add(fact.replaceAll(/\s+/g, ""));
}

/** The members of a union are separate facts, so that a later release may add to them. */
function alternatives(node) {
  if (!node) return [];
  return ts.isUnionTypeNode(node) ? node.types.flatMap(alternatives) : [node.getText()];
}

function addSignature(name, node) {
  add(name, ...alternatives(node.type).map((type) => `returns:${type}`));
  node.parameters.forEach((parameter, position) => {
    add(name, ...alternatives(parameter.type).map((type) => `${position}:${type}`));
    if (!parameter.questionToken && !parameter.dotDotDotToken) add(name, `!${position}`);
  });
}

function addMember(name, member) {
  add(name);
  for (const node of member.declarations) {
    const signature = node.type && ts.isFunctionTypeNode(node.type) ? node.type : node;
    const overloads = node.type?.members?.filter(ts.isCallSignatureDeclaration) ?? [];
    if (overloads.length) overloads.forEach((each) => addSignature(name, each));
    else if (ts.isFunctionLike(signature) && !ts.isAccessor(signature)) addSignature(name, signature);
    else add(name, ...alternatives(node.type).map((type) => `type:${type}`));
  }
}

function addMembers(name, type, separator) {
  const isOwn = (member) => member.declarations?.[0].getSourceFile().fileName.startsWith(resolve("dist"));
  const members = type.getProperties().filter((each) => isOwn(each) && !each.name.startsWith("#"));
  const required = members.filter((member) => !(member.flags & ts.SymbolFlags.Optional));
  for (const member of members) addMember(`${name}${separator}${member.name}`, member);
  // Callers write the objects that have optional members, so a required one is a demand on them.
  if (required.length < members.length) add(name, ...required.map((member) => `!${member.name}`));
}

const module = checker.getSymbolAtLocation(program.getSourceFile(entry));
const values = createRequire(entry)("./index.js");
for (const exported of checker.getExportsOfModule(module)) {
  const { name } = exported;
  const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  add(name, ...(name in values ? ["value"] : []));
  for (let base = values[name]; base?.name; base = Object.getPrototypeOf(base)) add(name, `<${base.name}`);
  for (const node of symbol.declarations) {
    if (ts.isFunctionDeclaration(node)) addSignature(name, node);
    else if (ts.isTypeAliasDeclaration(node)) add(name, ...alternatives(node.type).map((type) => `type:${type}`));
    else addMembers(name, checker.getDeclaredTypeOfSymbol(symbol), ".");
    if (ts.isClassDeclaration(node)) {
      addMembers(name, checker.getTypeOfSymbol(symbol), ".static.");
      for (const each of node.members.filter(ts.isConstructorDeclaration)) addSignature(`${name}.new`, each);
    }
  }
}
for (const [name, facts] of surface) console.log([name, ...facts].join(" "));
