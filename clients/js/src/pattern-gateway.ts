/** The HTTP calls of one relay for the topics of some patterns. */

import { RefusedError } from "./errors.js";
import { Gateway, type Head, headsOf } from "./gateway.js";
import type { Http } from "./http.js";
import { array, object } from "./json.js";
import type { Topic } from "./namespace.js";
import type { Patterns } from "./patterns.js";
import { parentOfFirst } from "./records.js";
import { refusal } from "./responses.js";

export class PatternGateway extends Gateway {
  constructor(
    http: Http,
    private readonly patterns: Patterns,
  ) {
    super(http, "");
  }

  protected override get subjects(): readonly string[] {
    return this.patterns.texts;
  }

  override get scopes(): string[] {
    return this.patterns.texts.map((text) => `pattern=${encodeURIComponent(text)}`);
  }

  /** Lists one pattern after the other; a cursor is a pattern's index and the relay's cursor. */
  override async heads(cursor: string): Promise<[Head[], string]> {
    const { texts } = this.patterns;
    const index = parseInt(cursor) || 0;
    const query = new URLSearchParams({
      pattern: texts[index] ?? "",
      limit: "1000",
      cursor: cursor.replace(/^\d+:/, ""),
    });
    const [heads, next] = await this.json(`/v1/directory/heads?${query.toString()}`, headsOf).catch(
      (error: unknown): [Head[], string] => {
        // The token may allow the other patterns; if it allows none, the stream is refused.
        if (error instanceof RefusedError && error.problem["code"] === "gateway.scope") return [[], ""];
        throw error;
      },
    );
    return [heads, next ? `${index}:${next}` : index + 1 < texts.length ? `${index + 1}:` : ""];
  }

  protected override async topicOfPage(body: Uint8Array): Promise<Topic> {
    const { patterns } = this;
    const parent = parentOfFirst(body);
    const topic =
      patterns.find(parent) ??
      (await this.json(`/v1/directory?namespace=${parent}`, ({ topics }) =>
        array(topics).length ? patterns.learn(object(array(topics)[0])["topic"]) : undefined,
      ));
    if (topic) return topic;
    throw refusal(this.http.url, 404, { code: "gateway.absent", detail: "the relay does not know the topic's name" });
  }
}
