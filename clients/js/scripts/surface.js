// Describes the public API of a built package. To record a release, build a checkout of it, then:
//   node scripts/surface.js CHECKOUT/clients/js/dist > test/releases/RELEASE.json
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import ts from "typescript";

const ENTRY_POINTS = { luxrelay: "index.d.ts", "luxrelay/node": "node.d.ts" };
/** The types whose values come from the application, and so may be widened. */
const SUPPLIED = /(Options|Store)$/;

const text = (node) => node?.getText().replace(/\s+/g, " ") ?? "";
const variants = (type) => (type && ts.isUnionTypeNode(type) ? type.types.flatMap(variants) : [type]);
/** Whether a type is another one with further members, as in `A & { b?: B }`. */
const isExtension = (type) =>
  type && ts.isIntersectionTypeNode(type) && type.types.slice(1).every(ts.isTypeLiteralNode);
const isPrivate = (node) => ts.getCombinedModifierFlags(node) & ts.ModifierFlags.NonPublicAccessibilityModifier;

/** Returns facts as lines: `has` may only grow in later releases, and `needs` may only shrink. */
export function surfaceOf(dist) {
  const [has, needs] = [new Set(), new Set()];

  function type(path, node, supplied) {
    for (const each of variants(node)) {
      if (each && ts.isTypeLiteralNode(each)) {
        const tag = each.members.find(({ name }) => text(name) === "type");
        members(tag ? `${path}[${text(tag.type)}]` : path, each.members, supplied);
      } else if (each && ts.isParenthesizedTypeNode(each)) type(path, each.type, supplied);
      else if (each && ts.isFunctionTypeNode(each)) signature(path, each, !supplied);
      else if (supplied && text(each?.typeName) === "Promise") type(`${path} awaited`, each.typeArguments[0], true);
      else has.add(`${path}: ${text(supplied ? each : node)}`);
    }
  }

  function signature(path, node, calledByApplication) {
    for (const [index, parameter] of node.parameters.entries()) {
      type(`${path}(${index})`, parameter.type, calledByApplication);
      if (calledByApplication && !parameter.questionToken) needs.add(`${path}(${index})`);
    }
    if (node.type) type(`${path}()`, node.type, !calledByApplication);
  }

  function members(owner, nodes, supplied) {
    for (const node of nodes.filter((each) => !isPrivate(each) && text(each.name) !== "#private")) {
      const isStatic = ts.getCombinedModifierFlags(node) & ts.ModifierFlags.Static;
      const path = `${owner}${isStatic ? "::" : "."}${text(node.name) || "constructor"}`;
      if (supplied && !node.questionToken) needs.add(path);
      if (!supplied && node.questionToken) needs.add(`${path} may be absent`);
      if (node.parameters && !ts.isGetAccessor(node)) signature(path, node, !supplied);
      else if (node.type) type(path, node.type, supplied);
      else has.add(`${path} = ${text(node.initializer)}`);
    }
  }

  const files = Object.values(ENTRY_POINTS).map((name) => join(dist, name));
  const program = ts.createProgram(files, { module: ts.ModuleKind.NodeNext, noLib: true, types: [] });
  const checker = program.getTypeChecker();
  for (const [entryPoint, file] of Object.entries(ENTRY_POINTS)) {
    const module = checker.getSymbolAtLocation(program.getSourceFile(join(dist, file)));
    for (const symbol of checker.getExportsOfModule(module)) {
      const { name } = symbol;
      const { declarations } = symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol;
      has.add(`${entryPoint} exports ${name}`);
      for (const node of declarations) {
        for (const base of node.heritageClauses?.flatMap(({ types }) => types) ?? []) {
          has.add(`${name} extends ${text(base.expression)}`);
        }
        if (node.members) members(name, node.members, SUPPLIED.test(name));
        else if (node.parameters) signature(name, node, true);
        else for (const part of isExtension(node.type) ? node.type.types : [node.type]) type(name, part, true);
      }
    }
  }
  return { has: [...has].sort(), needs: [...needs].sort() };
}

/** Returns a line for each thing of a release that is gone, or that now asks more of a program. */
export function breaks(release, now) {
  const owner = (need) => need.replace(/(\(\d+\)|\.\w+)( may be absent)?$/, "");
  const existed = (path) =>
    release.has.some((fact) => /^[.:([ ]/.test(fact.slice(path.length)) && fact.startsWith(path));
  return [
    ...release.has.filter((fact) => !now.has.includes(fact)).map((fact) => `gone: ${fact}`),
    ...now.needs
      .filter((need) => !release.needs.includes(need))
      .filter((need) => existed(need.endsWith("absent") ? need.split(" ")[0] : owner(need)))
      .map((need) => `new demand: ${need}`),
  ];
}

if (process.argv[1] === fileURLToPath(import.meta.url))
  console.log(JSON.stringify(surfaceOf(process.argv[2]), null, 2));
