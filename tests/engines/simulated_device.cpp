// Two simulated asynchronous devices behind torch's own streams, events and tensors.
//
// Queued work runs only when the host waits for it, so a missing wait gives wrong bytes every time.
// The devices' memory is host memory. They know the few operators that kvlane uses, and no others.

#include <ATen/EmptyTensor.h>
#include <ATen/ExpandUtils.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/view_native.h>
#include <torch/library.h>

#include <array>
#include <atomic>
#include <cstring>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <queue>
#include <vector>

namespace {

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr DeviceIndex kDevices = 2;
constexpr int kRubbish = 0xA5;

// simulated_device.py mirrors this.
struct Counts {
  int64_t calls[kDevices];  // Calls that need a context on each device.
  int64_t waits;            // Times that the host has blocked.
  int64_t kernels;
  int64_t transfers;           // Copies across the bus.
  int64_t pageable_transfers;  // Those among them whose host memory is not pinned.
  int64_t pending;             // Queued work that has not run.
  int64_t streams;
};

Counts counts;
std::recursive_mutex mutex;
using Lock = std::lock_guard<std::recursive_mutex>;

// As with CUDA, a thread starts on device 0 and in the default streams.
thread_local DeviceIndex current_device = 0;
thread_local std::array<c10::StreamId, kDevices> current_streams{};

DeviceIndex resolve(Device device) {
  return device.has_index() ? device.index() : current_device;
}

Stream make_stream(DeviceIndex device, c10::StreamId id) {
  return Stream(Stream::UNSAFE, Device(kType, device), id);
}

Stream current_stream(Device device) {
  return make_stream(resolve(device), current_streams[resolve(device)]);
}

// Streams and events

class Timeline {
 public:
  void add(std::function<void()> work) {
    queued_.push(std::move(work));
    counts.pending++;
  }

  size_t end() const { return done_ + queued_.size(); }

  bool has_run(size_t position) const { return done_ >= position; }

  void run_until(size_t position) {
    while (done_ < position) {
      auto work = std::move(queued_.front());
      queued_.pop();
      done_++;
      counts.pending--;
      work();
    }
  }

 private:
  std::queue<std::function<void()>> queued_;
  size_t done_ = 0;
};

// Never destroyed, because queued work holds tensors, which need torch to be freed.
auto& timelines = *new std::map<std::pair<DeviceIndex, c10::StreamId>, Timeline>;

Timeline& timeline_of(Stream stream) {
  counts.calls[stream.device_index()]++;
  return timelines[{stream.device_index(), stream.id()}];
}

struct Event {
  Timeline* timeline;
  size_t position;
};

Event end_of(Stream stream) {
  Lock lock(mutex);
  Timeline& timeline = timeline_of(stream);
  return {&timeline, timeline.end()};
}

void wait_for(Event event) {
  Lock lock(mutex);
  counts.waits++;
  counts.calls[current_device]++;
  event.timeline->run_until(event.position);
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kType; }
  DeviceIndex deviceCount() const noexcept override { return kDevices; }
  Device getDevice() const override { return Device(kType, current_device); }
  void setDevice(Device device) const override { current_device = resolve(device); }
  void uncheckedSetDevice(Device device) const noexcept override { setDevice(device); }

  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }

  Stream getStream(Device device) const override { return current_stream(device); }
  Stream getDefaultStream(Device device) const override { return make_stream(resolve(device), 0); }

  Stream getNewStream(Device device, int /*priority*/) const override {
    Lock lock(mutex);
    return make_stream(resolve(device), ++counts.streams);
  }

  Stream exchangeStream(Stream stream) const override {
    Stream before = current_stream(stream.device());
    current_streams[stream.device_index()] = stream.id();
    return before;
  }

  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    delete static_cast<Event*>(*event);
    *event = new Event(end_of(stream));
  }

  void destroyEvent(void* event, DeviceIndex) const noexcept override {
    delete static_cast<Event*>(event);
  }

  // The first query runs the work, and answers as if it had not ended. An event cannot be waited
  // for in another way, because a real device would spin.
  bool queryEvent(void* event) const override {
    Lock lock(mutex);
    Event end = *static_cast<Event*>(event);
    if (end.timeline->has_run(end.position)) {
      return true;
    }
    wait_for(end);
    return false;
  }

  void synchronizeStream(const Stream& stream) const override { wait_for(end_of(stream)); }

  void synchronizeDevice(DeviceIndex device) const override {
    for (c10::StreamId id = 0; id <= counts.streams; id++) {
      wait_for(end_of(make_stream(device, id)));
    }
  }
};

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

// Memory

// torch's caching allocator hands freed memory out again at once, in the stream that allocated it.
// So work of any other stream finds rubbish in a tensor that was freed before the work ran.
struct Allocation {
  std::vector<uint8_t> bytes;
  Stream stream;
  bool is_freed = false;
};

using Owner = std::shared_ptr<Allocation>;

void free_on_device(void* context) {
  Lock lock(mutex);
  auto* owner = static_cast<Owner*>(context);
  (*owner)->is_freed = true;
  delete owner;
}

struct DeviceAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t nbytes) override {
    Lock lock(mutex);
    Device device(kType, current_device);
    counts.calls[current_device]++;
    Allocation allocation{std::vector<uint8_t>(nbytes, kRubbish), current_stream(device)};
    auto* owner = new Owner(std::make_shared<Allocation>(std::move(allocation)));
    return {(*owner)->bytes.data(), owner, free_on_device, device};
  }

  void copy_data(void* to, const void* from, size_t nbytes) const override {
    std::memcpy(to, from, nbytes);
  }
};

auto& pinned_sizes = *new std::map<const char*, size_t>;

void free_pinned(void* address) {
  Lock lock(mutex);
  pinned_sizes.erase(static_cast<char*>(address));
  delete[] static_cast<char*>(address);
}

struct PinnedAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t nbytes) override {
    Lock lock(mutex);
    char* address = new char[nbytes];
    pinned_sizes[address] = nbytes;
    return {address, address, free_pinned, Device(c10::kCPU)};
  }

  void copy_data(void* to, const void* from, size_t nbytes) const override {
    std::memcpy(to, from, nbytes);
  }
};

DeviceAllocator device_allocator;
PinnedAllocator pinned_allocator;

bool is_pinned(const void* pointer) {
  Lock lock(mutex);
  auto* address = static_cast<const char*>(pointer);
  auto after = pinned_sizes.upper_bound(address);
  if (after == pinned_sizes.begin()) {
    return false;
  }
  auto [start, nbytes] = *std::prev(after);
  return address < start + nbytes;
}

struct Hooks final : at::PrivateUse1HooksInterface {
  bool hasPrimaryContext(DeviceIndex device) const override { return counts.calls[device] > 0; }
  bool isPinnedPtr(const void* pointer) const override { return is_pinned(pointer); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
};

// Operators

// A tensor as queued work sees it. As in torch, only pinned memory is kept until the work has run.
// It refers to no object of Python, whose lock a thread that waits for `mutex` may hold.
class Operand {
 public:
  explicit Operand(const Tensor& tensor) {
    auto options = tensor.options().device(c10::kCPU);
    bytes_ = at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), options);
    const c10::DataPtr& memory = tensor.storage().data_ptr();
    if (memory.get_deleter() == free_pinned) {
      pinned_ = tensor.storage();
    } else if (auto* owner = memory.cast_context<Owner>(free_on_device)) {
      owner_ = *owner;
    }
  }

  Tensor in(Stream stream) const {
    if (owner_ && owner_->is_freed && owner_->stream != stream) {
      std::fill(owner_->bytes.begin(), owner_->bytes.end(), kRubbish);
    }
    return bytes_;
  }

 private:
  Tensor bytes_;
  c10::Storage pinned_;
  Owner owner_;
};

// Queues `work` in the current stream of `device`. It gets the tensors as those of a CPU.
template <typename Work, typename... Tensors>
void launch(Device device, int64_t& count, Work work, const Tensors&... tensors) {
  Lock lock(mutex);
  Stream stream = current_stream(device);
  count++;
  timeline_of(stream).add([stream, work, ... operands = Operand(tensors)] {
    c10::InferenceMode may_change_any_tensor;
    work(operands.in(stream)...);
  });
}

Tensor empty(c10::IntArrayRef sizes, std::optional<c10::ScalarType> type,
             std::optional<c10::Layout>, std::optional<Device> device, std::optional<bool>,
             std::optional<c10::MemoryFormat> format) {
  c10::DeviceGuard guard(*device);
  c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_generic(sizes, &device_allocator, keys, dtype_or_default(type), format);
}

Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides,
                     std::optional<c10::ScalarType> type, std::optional<c10::Layout>,
                     std::optional<Device> device, std::optional<bool>) {
  c10::DeviceGuard guard(*device);
  c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  auto element = dtype_or_default(type);
  return at::detail::empty_strided_generic(sizes, strides, &device_allocator, keys, element);
}

Tensor& set_storage(Tensor& self, c10::Storage storage) {
  int64_t length = storage.nbytes() / self.itemsize();
  self.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  self.unsafeGetTensorImpl()->set_sizes_contiguous({length});
  return self;
}

Tensor copy(const Tensor& source, const Tensor& target, bool non_blocking) {
  auto work = [](Tensor from, Tensor to) { to.copy_(from); };
  if (!source.is_cpu() && !target.is_cpu()) {
    launch(target.device(), counts.kernels, work, source, target);
    return target;
  }
  TORCH_CHECK(source.is_contiguous() && target.is_contiguous(), "a transfer must be contiguous");
  // No lock here: a copy of `target` takes Python's, which a thread that waits for ours may hold.
  Device device = (source.is_cpu() ? target : source).device();
  bool is_pageable = !is_pinned((source.is_cpu() ? source : target).data_ptr());
  std::atomic_ref(counts.pageable_transfers) += is_pageable;
  launch(device, counts.transfers, work, source, target);
  if (is_pageable || !non_blocking) {
    wait_for(end_of(current_stream(device)));
  }
  return target;
}

Tensor index_select(const Tensor& self, int64_t axis, const Tensor& index) {
  auto sizes = self.sizes().vec();
  sizes[axis] = index.numel();
  Tensor result = self.new_empty(sizes);
  auto work = [axis](Tensor from, Tensor at, Tensor to) { to.copy_(from.index_select(axis, at)); };
  launch(self.device(), counts.kernels, work, self, index, result);
  return result;
}

Tensor& index_copy(Tensor& self, int64_t axis, const Tensor& index, const Tensor& source) {
  auto work = [axis](Tensor from, Tensor at, Tensor to) { to.index_copy_(axis, at, from); };
  launch(self.device(), counts.kernels, work, source, index, self);
  return self;
}

Tensor addcmul(const Tensor& self, const Tensor& left, const Tensor& right, const c10::Scalar& by) {
  auto sizes = at::infer_size(self.sizes(), at::infer_size(left.sizes(), right.sizes()));
  Tensor result = self.new_empty(sizes);
  auto work = [by](Tensor a, Tensor b, Tensor c, Tensor to) { to.copy_(a.addcmul(b, c, by)); };
  launch(self.device(), counts.kernels, work, self, left, right, result);
  return result;
}

Tensor& bitwise_and(Tensor& self, const c10::Scalar& bits) {
  launch(self.device(), counts.kernels, [bits](Tensor to) { to.bitwise_and_(bits); }, self);
  return self;
}

Tensor& bitwise_xor(Tensor& self, const c10::Scalar& bits) {
  launch(self.device(), counts.kernels, [bits](Tensor to) { to.bitwise_xor_(bits); }, self);
  return self;
}

// Keeps only the first axis.
Tensor amax(const Tensor& self, c10::IntArrayRef axes, bool /*keepdim*/) {
  Tensor result = self.new_empty({self.size(0)});
  auto work = [axes = axes.vec()](Tensor from, Tensor to) { to.copy_(from.amax(axes)); };
  launch(self.device(), counts.kernels, work, self, result);
  return result;
}

}  // namespace

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  c10::SetAllocator(kType, &device_allocator);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("set_.source_Storage", set_storage);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("_copy_from", copy);
  library.impl("index_select", index_select);
  library.impl("index_copy_", index_copy);
  library.impl("addcmul", addcmul);
  library.impl("bitwise_and_.Scalar", bitwise_and);
  library.impl("bitwise_xor_.Scalar", bitwise_xor);
  library.impl("amax", amax);
}

extern "C" Counts* simulated_counts() { return &counts; }
