// Gives RocksDB's encrypted Env, which its C API lacks, a cipher that is written in Rust. There is
// no cryptography here. See encryption.rs.

#include <cstdint>
#include <memory>
#include <string>

#include "rocksdb/env_encryption.h"

using namespace rocksdb;

// Repeated from db/c.cc, which build.rs checks.
struct rocksdb_env_t {
  Env* rep;
  bool is_default;
};

// Must match `Callbacks` in encryption.rs.
struct PontoonCallbacks {
  size_t header_len;
  void (*new_header)(const void* key, char* header);
  void* (*new_cipher)(const void* key, const char* header);
  void (*apply)(const void* cipher, uint64_t offset, char* data, size_t len);
  void (*free_cipher)(void* cipher);
  void (*free_key)(void* key);
};

namespace {

using Owned = std::unique_ptr<void, void (*)(void*)>;

class Stream final : public BlockAccessCipherStream {
 public:
  Stream(const PontoonCallbacks& callbacks, void* cipher)
      : apply_(callbacks.apply), cipher_(cipher, callbacks.free_cipher) {}

  size_t BlockSize() override { return 16; }

  Status Encrypt(uint64_t offset, char* data, size_t len) override {
    if (len > 0) apply_(cipher_.get(), offset, data, len);
    return Status::OK();
  }

  Status Decrypt(uint64_t offset, char* data, size_t len) override {
    return Encrypt(offset, data, len);
  }

 protected:
  void AllocateScratch(std::string&) override {}

  Status EncryptBlock(uint64_t index, char* data, char*) override {
    return Encrypt(index * BlockSize(), data, BlockSize());
  }

  Status DecryptBlock(uint64_t index, char* data, char* scratch) override {
    return EncryptBlock(index, data, scratch);
  }

 private:
  decltype(PontoonCallbacks::apply) apply_;
  Owned cipher_;
};

class Provider final : public EncryptionProvider {
 public:
  Provider(const PontoonCallbacks& callbacks, void* key)
      : callbacks_(callbacks), key_(key, callbacks.free_key) {}

  const char* Name() const override { return "pontoon.Encryption"; }

  size_t GetPrefixLength() const override { return callbacks_.header_len; }

  Status CreateNewPrefix(const std::string& name, char* prefix, size_t len) const override {
    if (len != callbacks_.header_len) return Status::InvalidArgument("wrong header length", name);
    callbacks_.new_header(key_.get(), prefix);
    return Status::OK();
  }

  Status AddCipher(const std::string&, const char*, size_t, bool) override {
    return Status::NotSupported();
  }

  Status CreateCipherStream(const std::string& name, const EnvOptions&, Slice& prefix,
                            std::unique_ptr<BlockAccessCipherStream>* result) override {
    if (prefix.size() != callbacks_.header_len) {
      return Status::Corruption("the file ends within its header", name);
    }
    result->reset(new Stream(callbacks_, callbacks_.new_cipher(key_.get(), prefix.data())));
    return Status::OK();
  }

 private:
  PontoonCallbacks callbacks_;
  Owned key_;
};

}  // namespace

// Takes ownership of `key`. The result is freed with rocksdb_env_destroy.
extern "C" rocksdb_env_t* pontoon_encrypted_env(const PontoonCallbacks* callbacks,
                                                void* key) noexcept {
  auto provider = std::make_shared<Provider>(*callbacks, key);
  return new rocksdb_env_t{NewEncryptedEnv(Env::Default(), provider), false};
}
