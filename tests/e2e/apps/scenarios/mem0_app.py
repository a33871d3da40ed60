"""mem0's memory, on its Redis store and on both index types of its Valkey store."""

import tempfile

from mem0 import Memory
from shared import DIMENSIONS, URL, embed, embed_all, expect


class Embedder:
    def embed(self, text, *_):
        return embed(text)

    def embed_batch(self, texts, *_):
        return embed_all(texts)


def check(directory, provider, name, **options):
    store = {f"{provider}_url": URL, "collection_name": name, "embedding_model_dims": DIMENSIONS}
    # Neither model is called: the facts are stored as given, with the embedder above.
    unused_model = {"provider": "openai", "config": {"api_key": "unused"}}
    config = {
        "vector_store": {"provider": provider, "config": store | options},
        "llm": unused_model,
        "embedder": unused_model,
        "history_db_path": f"{directory}/{name}.db",
    }
    memory = Memory.from_config(config)
    memory.embedding_model = Embedder()

    def best(query, user):
        results = memory.search(query, filters={"user_id": user})["results"]
        return results[0]["memory"] if results else None

    [added] = memory.add("likes sailing at night", user_id="ann-1", infer=False)["results"]
    memory.add("owns a red boat", user_id="ann-1", infer=False)
    memory.add("likes sailing alone", user_id="bo@example.com", infer=False)
    expect(best("likes sailing", "ann-1"), "likes sailing at night")
    expect(best("likes sailing", "bo@example.com"), "likes sailing alone")
    expect(len(memory.get_all(filters={"user_id": "ann-1"})["results"]), 2)

    memory.update(added["id"], "likes rowing at dawn")
    expect(best("likes rowing", "ann-1"), "likes rowing at dawn")
    memory.delete_all(user_id="ann-1")
    expect(best("red boat", "ann-1"), None)

    # A second process finds the existing index.
    Memory.from_config(config)


with tempfile.TemporaryDirectory() as history:
    check(history, "redis", "onredis")
    check(history, "valkey", "graph", index_type="hnsw")
    check(history, "valkey", "flat", index_type="flat")
