"""redisvl's index, queries, caches, router and message history."""

from redisvl.extensions.cache.embeddings import EmbeddingsCache
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.message_history import SemanticMessageHistory
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.index import SearchIndex
from redisvl.query import (
    AggregateHybridQuery,
    CountQuery,
    FilterQuery,
    HybridQuery,
    TextQuery,
    VectorQuery,
    VectorRangeQuery,
)
from redisvl.query.filter import Num, Tag, Text
from redisvl.utils.vectorize import CustomVectorizer
from shared import URL, embed, embed_all, expect

OPTIONS = {"redis_url": URL, "vectorizer": CustomVectorizer(embed, embed_all)}
BOATS = [
    {"name": "ada", "use": "racing on lakes", "length": 5, "shape": [1.0, 0.0]},
    {"name": "bea", "use": "fishing at sea", "length": 12, "shape": [0.8, 0.6]},
    {"name": "cy-2", "use": "races at sea", "length": 20, "shape": [0.0, 1.0]},
]


def check_index(algorithm):
    vector = {"algorithm": algorithm, "dims": 2, "distance_metric": "cosine"}
    schema = {
        "index": {"name": "boats", "prefix": "boat", "storage_type": "json"},
        "fields": [
            {"name": "name", "type": "tag"},
            {"name": "use", "type": "text", "attrs": {"sortable": True}},
            {"name": "length", "type": "numeric"},
            {"name": "shape", "type": "vector", "attrs": vector},
        ],
    }
    index = SearchIndex.from_dict(schema, redis_url=URL)
    index.create()
    index.load(BOATS, id_field="name")
    expect(index.fetch("bea"), BOATS[1])

    def names(query):
        return [found["id"].removeprefix("boat:") for found in index.query(query)]

    nearest = index.query(VectorQuery([1, 0], "shape", num_results=2))
    expect([round(float(found["vector_distance"]), 4) for found in nearest], [0, 0.2])
    long_boats = Num("length") >= 10
    expect(names(VectorQuery([1, 0], "shape", filter_expression=long_boats)), ["bea", "cy-2"])
    expect(names(VectorRangeQuery([0, 1], "shape", distance_threshold=0.5)), ["cy-2", "bea"])
    expect(names(FilterQuery((Text("use") % "race") & (Tag("name") != "cy-2"))), ["ada"])

    expect(names(TextQuery("fishing", "use", stopwords=None)), ["bea"])

    both = {"text": "fishing", "text_field_name": "use", "vector": [0.6, 0.8]}
    both |= {"vector_field_name": "shape", "return_fields": ["name"], "stopwords": None}
    for query in HybridQuery(combination_method="LINEAR", **both), AggregateHybridQuery(**both):
        expect([found["name"] for found in index.query(query)], ["bea", "cy-2", "ada"])
    # The text is optional, so the other two have a text rank too, and their sums are equal.
    best, *others = index.query(HybridQuery(combination_method="RRF", **both))
    expect((best["name"], len(others)), ("bea", 2))

    index.update_by_filter(long_boats, {"use": "moored"}, batch_size=1)
    expect(sorted(names(FilterQuery(Text("use") % "moored"))), ["bea", "cy-2"])

    reopened = SearchIndex.from_existing("boats", redis_url=URL)
    expect(reopened.query(CountQuery(long_boats)), 2)

    index.delete()
    expect((index.exists(), index.fetch("bea")), (False, None))


def check_cache():
    cache = SemanticCache("answers", distance_threshold=0.2, ttl=3600, **OPTIONS)
    cache.store("when does the ferry leave", "At noon", metadata={"pier": 4})

    # A second worker compares its schema with FT.INFO.
    second = SemanticCache("answers", distance_threshold=0.2, ttl=3600, **OPTIONS)
    [hit] = second.check("when does the ferry leave today")
    expect((hit["response"], hit["metadata"]), ("At noon", {"pier": 4}))
    expect(second.check("how deep is the harbor"), [])

    cache.clear()
    expect(second.check("when does the ferry leave"), [])


def check_embeddings_cache():
    cache = EmbeddingsCache("embeddings", redis_url=URL, ttl=3600)
    CustomVectorizer(embed, cache=cache).embed("which pier")
    expect(cache.get("which pier", "custom")["embedding"], embed("which pier"))


def check_router():
    routes = [
        Route(name="tickets", references=["buy ticket", "ticket price"], distance_threshold=0.7),
        Route(name="weather", references=["wind today", "storm warning"], distance_threshold=0.7),
    ]
    router = SemanticRouter(name="topics", routes=routes, **OPTIONS)

    # The distances to the two references are 0 and 0.5, and the router averages them.
    match = router("buy ticket")
    expect((match.name, round(match.distance, 4)), ("tickets", 0.25))
    expect(router("lost luggage").name, None)
    matches = router.route_many("storm warning price", max_k=2)
    expect([match.name for match in matches], ["weather", "tickets"])


def check_history():
    messages = [
        {"role": "user", "content": "book a cabin"},
        {"role": "assistant", "content": "for which night"},
        {"role": "user", "content": "next friday"},
    ]
    history = SemanticMessageHistory("chat", distance_threshold=0.5, **OPTIONS)
    for message in messages:
        history.add_message(message)

    expect(history.get_recent(top_k=2), messages[1:])
    expect(history.get_recent(role="user"), messages[::2])
    expect(history.get_relevant("cabin"), messages[:1])


check_index("flat")
check_index("hnsw")
check_cache()
check_embeddings_cache()
check_router()
check_history()
