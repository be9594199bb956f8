// Classifies driving style with the released model, and reports its accuracy to the agent.
//
// Usage: app STATE/NODE/releases/NAME DRIVE.jsonl
// Run it as the agent's user. docs/reference/application.md describes the files that they share.

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <onnxruntime_cxx_api.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <thread>
#include <vector>

namespace fs = std::filesystem;
using nlohmann::json;

// What this application gives to a model, and how it reads the scores.
const json kInterface = {
    {"signals", {"speed", "acceleration", "jerk"}},
    {"units", {"km/h", "m/s^2", "m/s^3"}},
    {"classes", {"calm", "normal", "aggressive"}},
    {"feeds", {{"signals", {1, 3}}}},
    {"reads", {"scores"}},
};
constexpr size_t kSamplesPerSecond = 50;
constexpr off_t kReportsBytesMax = 1 << 20;

struct Sample {
  std::vector<float> signals;
  std::string style;  // The true class.
};

// The model behind the link `current` or `shadow`.
class Model {
 public:
  Model(const Ort::Env& env, fs::path link) : env_(env), link_(std::move(link)) {}

  // The release's digest; empty if there is no link.
  const std::string& digest() const { return digest_; }

  // Follows a new release or a rollback. A failed load is repeated, as the agent repairs files.
  void Follow() {
    std::error_code missing;
    const std::string digest = fs::read_symlink(link_, missing).filename();
    if (digest == digest_ && session_) return;
    digest_ = digest;
    session_.reset();
    if (digest.empty()) return;
    try {
      Load(link_.parent_path() / digest);  // The link itself may change between two files.
    } catch (const std::exception& error) {
      std::cerr << "cannot load " << digest << ": " << error.what() << '\n';
    }
  }

  // Returns the share of the samples that it classifies correctly, or null if it fails.
  json Accuracy(const std::vector<Sample>& samples) {
    if (!session_) return nullptr;
    try {
      const auto is_right = [&](const Sample& each) { return Predict(each.signals) == each.style; };
      return 1.0 * std::count_if(samples.begin(), samples.end(), is_right) / samples.size();
    } catch (const std::exception& error) {
      std::cerr << "cannot run " << digest_ << ": " << error.what() << '\n';
      return nullptr;
    }
  }

 private:
  void Load(const fs::path& folder) {
    const json manifest = json::parse(std::ifstream(folder / "manifest.json"));
    // A release from before this application's update can have another interface.
    const json declared = manifest.value("interface", json::object());
    for (const auto& [key, ours] : kInterface.items()) {
      if (declared.value(key, ours) != ours) throw std::runtime_error("it has other " + key);
    }
    Ort::SessionOptions options;
    options.SetIntraOpNumThreads(1);
    session_.emplace(env_, (folder / "model.onnx").c_str(), options);
    std::cout << link_.filename().string() << " is release " << manifest.at("number") << std::endl;
  }

  std::string Predict(std::vector<float> signals) {
    const int64_t shape[] = {1, static_cast<int64_t>(signals.size())};
    const auto memory = Ort::MemoryInfo::CreateCpu(OrtArenaAllocator, OrtMemTypeDefault);
    const auto input = Ort::Value::CreateTensor(memory, signals.data(), signals.size(), shape, 2);
    const char *input_name = "signals", *output_name = "scores";
    const auto outputs = session_->Run(Ort::RunOptions(), &input_name, &input, 1, &output_name, 1);
    const float* scores = outputs[0].GetTensorData<float>();
    const float* end = scores + outputs[0].GetTensorTypeAndShapeInfo().GetElementCount();
    if (!std::all_of(scores, end, [](float each) { return std::isfinite(each); })) {
      throw std::runtime_error("a score is not finite");
    }
    return kInterface.at("classes").at(std::max_element(scores, end) - scores);
  }

  const Ort::Env& env_;
  const fs::path link_;
  std::string digest_;
  std::optional<Ort::Session> session_;
};

bool Write(int file, const std::string& text) {
  return write(file, text.data(), text.size()) == static_cast<ssize_t>(text.size());
}

// Tells the agent to keep releases with another interface waiting.
void DeclareInterface(const fs::path& folder) {
  fs::create_directories(folder);
  const fs::path draft = folder / "interfaces.json.new";
  const std::string text = json::array({kInterface}).dump();
  const int file = creat(draft.c_str(), 0644);
  const bool is_written = Write(file, text) && fsync(file) == 0;
  close(file);
  if (!is_written) throw std::runtime_error("cannot write " + draft.string());
  fs::rename(draft, folder / "interfaces.json");
}

// Appends one line. The agent empties the file under the same lock.
void Report(const fs::path& folder, const json& report) {
  const int file = open((folder / "reports").c_str(), O_WRONLY | O_APPEND | O_CLOEXEC);
  bool is_written = false;
  if (file >= 0 && flock(file, LOCK_EX) == 0) {
    const off_t size = lseek(file, 0, SEEK_END);
    if (size < kReportsBytesMax) {
      is_written = Write(file, report.dump() + '\n');
    } else if (size < 2 * kReportsBytesMax) {
      Write(file, "\n");  // The agent counts an empty line as a dropped report.
    }
  }
  if (file >= 0) close(file);
  if (!is_written) std::cerr << "a report is lost: is the agent running?\n";
}

// Stands in for a second of the car's bus, and for the source of the true classes.
std::vector<Sample> NextSecond(std::ifstream& drive) {
  std::this_thread::sleep_for(std::chrono::seconds(1));
  std::vector<Sample> samples(kSamplesPerSecond);
  for (Sample& sample : samples) {
    if ((drive >> std::ws).eof()) drive.seekg(0);
    json row;
    drive >> row;
    for (const std::string name : kInterface.at("signals")) sample.signals.push_back(row.at(name));
    sample.style = row.at("style");
  }
  return samples;
}

[[noreturn]] void Run(const fs::path& folder, std::ifstream drive) {
  setenv("ORT_DISABLE_TELEMETRY", "1", 1);
  Ort::Env env(ORT_LOGGING_LEVEL_WARNING, "style");
  env.DisableTelemetryEvents();
  DeclareInterface(folder);
  Model active(env, folder / "current"), shadow(env, folder / "shadow");
  while (true) {
    const std::vector<Sample> samples = NextSecond(drive);
    active.Follow();
    if (active.digest().empty()) continue;
    const json own = {{"accuracy", active.Accuracy(samples)}};
    Report(folder, {{"release", active.digest()}, {"metrics", own}});

    // The second model is only measured. During a canary period, it is the previous release.
    shadow.Follow();
    if (shadow.digest().empty() || shadow.digest() == active.digest()) continue;
    Report(folder, {{"release", active.digest()},
                    {"shadow", shadow.digest()},
                    {"active", own},
                    {"candidate", {{"accuracy", shadow.Accuracy(samples)}}}});
  }
}

int main(int argc, char** argv) {
  try {
    std::ifstream drive(argc == 3 ? argv[2] : "");
    if (!drive) throw std::runtime_error("usage: app STATE/NODE/releases/NAME DRIVE.jsonl");
    Run(argv[1], std::move(drive));
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
