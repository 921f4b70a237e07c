// Gives PyTorch for CPU the device type "cuda": memory, and the operators that only make views. device.py has the others.
#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/FakeGuardImpl.h>
#include <torch/library.h>

#include <atomic>
#include <map>
#include <mutex>

using namespace at;
using std::optional;
using Guard = c10::impl::FakeGuardImpl<DeviceType::CUDA>;  // keeps each thread's device and streams
static c10::impl::DeviceGuardImplRegistrar guard(DeviceType::CUDA, new Guard);

extern "C" {
char *simulated_memory_of(int device);
int get_device() { return Guard::getDeviceIndex(); }
void set_device(int device) { Guard::setDeviceIndex(device); }
int get_stream(int device) { return Guard::getCurrentStreamIdFor(device); }
void set_stream(int device, int id) { Guard().exchangeStream(Stream(Stream::UNSAFE, Device(kCUDA, device), id)); }
// The bytes of all living tensors, their highest value, and how many more allocations succeed (negative: all).
std::atomic<long> bytes_in_use, most_bytes_in_use, allocations_left{-1};
}

// As on a GPU, freed memory goes at once to the next tensor of the same stream, even if queued work still uses the memory.
class StreamAllocator : public Allocator {
    using Pool = std::tuple<int, int, size_t>;  // device, stream, size
    using Block = std::pair<Pool, char *>;
    static constexpr size_t ALIGNMENT = 512;
    inline static std::mutex lock;
    inline static auto &spare = *new std::multimap<Pool, char *>;  // never destroyed: tensors may outlive this library
    std::map<int, size_t> used;

    static void give_back(void *context) {
        std::unique_ptr<Block> block(static_cast<Block *>(context));
        std::lock_guard held(lock);
        spare.insert(*block);
        bytes_in_use -= std::get<2>(block->first);
    }

public:
    DataPtr allocate(size_t size) override {
        std::lock_guard held(lock);
        int device = get_device();
        TORCH_CHECK_WITH(OutOfMemoryError, !size || allocations_left != 0, "CUDA out of memory. Tried to allocate ", size);
        if (size && allocations_left > 0) allocations_left--;
        size = (size / ALIGNMENT + 1) * ALIGNMENT;
        most_bytes_in_use = std::max<long>(most_bytes_in_use, bytes_in_use += size);
        auto block = new Block({device, get_stream(device), size}, simulated_memory_of(device) + used[device]);
        if (auto freed = spare.extract(block->first)) block->second = freed.mapped();
        else used[device] += size;
        return {block->second, block, give_back, Device(kCUDA, device)};
    }
    void copy_data(void *, const void *, size_t) const override { TORCH_CHECK(false, "not simulated"); }
};

static auto *allocator = new StreamAllocator;
static const DispatchKeySet keys(DispatchKey::CUDA);

// In deterministic mode PyTorch launches a kernel that fills new memory. Any value does here.
static Tensor filled_if_asked(Tensor made) {
    if (made.numel() && globalContext().deterministicAlgorithms() && globalContext().deterministicFillUninitializedMemory())
        made.fill_(127);
    return made;
}

static Tensor make_dense(IntArrayRef size, optional<ScalarType> type, optional<Layout>, optional<Device> device,
                         optional<bool>, optional<MemoryFormat> format) {
    c10::OptionalDeviceGuard on(device);
    return filled_if_asked(at::detail::empty_generic(size, allocator, keys, dtype_or_default(type), format));
}

static Tensor make_strided(IntArrayRef size, IntArrayRef stride, optional<ScalarType> type, optional<Layout>,
                           optional<Device> device, optional<bool>) {
    c10::OptionalDeviceGuard on(device);
    return filled_if_asked(at::detail::empty_strided_generic(size, stride, allocator, keys, dtype_or_default(type)));
}

static Tensor &set_storage(Tensor &self, Storage storage, int64_t offset, IntArrayRef size, IntArrayRef stride) {
    TORCH_CHECK(storage.device() == self.device(), "set_ across devices");
    TORCH_CHECK(at::detail::computeStorageNbytes(size, stride, self.itemsize(), offset) <= storage.nbytes(),
                "set_ would move the storage");
    self.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
    self.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset);
    return self;
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
    c10::SetAllocator(kCUDA, allocator);
    library.impl("empty.memory_format", make_dense);
    library.impl("empty_strided", make_strided);
    library.impl("set_.source_Storage_storage_offset", set_storage);
    library.impl("as_strided", native::as_strided_tensorimpl);
    library.impl("view", static_cast<Tensor (*)(const Tensor &, IntArrayRef)>(native::view));
    library.impl("_reshape_alias", native::_reshape_alias);
}
