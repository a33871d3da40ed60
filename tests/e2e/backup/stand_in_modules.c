/* A Redis module that saves the same RDB records as RediSearch 2.x without indexes, and keeps the
 * bytes of RedisJSON's encoding 4 as they are. Each of its arguments names a command that runs the
 * script in the key of that name. No package of those modules is at hand. */
#include <stdint.h>
#include <stdlib.h>

enum { BEFORE_KEYS = 1, AFTER_KEYS = 2 };

/* Version 2 of RedisModuleTypeMethods. */
typedef struct {
    uint64_t version;
    void *rdb_load, *rdb_save, *aof_rewrite, *mem_usage, *digest, *free, *aux_load, *aux_save;
    int aux_save_triggers;
} Methods;

typedef struct {
    char *bytes;
    size_t len;
} Document;

static void (*SetModuleAttribs)(void *, const char *, int, int);
static void *(*CreateDataType)(void *, const char *, int, Methods *);
static void (*SaveUnsigned)(void *, uint64_t);
static void (*SaveStringBuffer)(void *, const char *, size_t);
static char *(*LoadStringBuffer)(void *, size_t *);
static const char *(*StringPtrLen)(void *, size_t *);
static int (*CreateCommand)(void *, const char *, void *, const char *, int, int, int);
static void *(*Call)(void *, const char *, const char *, ...);
static int (*ReplyWithCallReply)(void *, void *);

static int run_script(void *context, void **args, int count) {
    const char *script = "return loadstring(redis.call('GET', KEYS[1]))()";
    return ReplyWithCallReply(context, Call(context, "EVAL", "ccs", script, "1", args[0]));
}

static void *load_document(void *io, int version) {
    Document *document = malloc(sizeof *document);
    document->bytes = LoadStringBuffer(io, &document->len);
    return document;
}

static void save_document(void *io, Document *document) {
    SaveStringBuffer(io, document->bytes, document->len);
}

static void save_indexes(void *io, int when) { SaveUnsigned(io, 0); }

static void save_dictionaries(void *io, int when) {
    if (when == AFTER_KEYS) SaveUnsigned(io, 0);
}

int RedisModule_OnLoad(void **context, void **args, int count) {
    int (*get)(const char *, void *) = context[0];
#define GET(name) get("RedisModule_" #name, &name)
    GET(SetModuleAttribs);
    GET(CreateDataType);
    GET(SaveUnsigned);
    GET(SaveStringBuffer);
    GET(LoadStringBuffer);
    SetModuleAttribs(context, "stand-in", 1, 1);

    GET(StringPtrLen);
    GET(CreateCommand);
    GET(Call);
    GET(ReplyWithCallReply);
    for (int at = 0; at < count; at++) {
        CreateCommand(context, StringPtrLen(args[at], NULL), run_script, "", 0, 0, 0);
    }

    Methods json = {2, load_document, save_document, .free = free};
    Methods indexes = {2, .aux_save = save_indexes, .aux_save_triggers = BEFORE_KEYS};
    Methods dictionaries = {
        2, .aux_save = save_dictionaries, .aux_save_triggers = BEFORE_KEYS | AFTER_KEYS};
    return !(CreateDataType(context, "ReJSON-RL", 4, &json) &&
             CreateDataType(context, "ft_index0", 23, &indexes) &&
             CreateDataType(context, "scdtype00", 1, &dictionaries));
}
